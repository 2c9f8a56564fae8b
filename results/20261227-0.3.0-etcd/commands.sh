#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench etcd --bin target/tuned --secs 10 --rounds 5 --rows write,read,open-70 --out results/20261227-0.3.0-etcd
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/etcd/1
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/etcd/2
# etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/etcd/3
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/quorate-etcd/3
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/quorate-etcd/4
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/quorate-etcd/4
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/etcd/4
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/etcd/4
# etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/etcd/5
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/etcd/5
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261227-0.3.0-etcd/runs/write-1x1/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261227-0.3.0-etcd/runs/read-1x1/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261227-0.3.0-etcd/runs/read-lin-32x32/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261227-0.3.0-etcd/runs/read-ser-32x32/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261227-0.3.0-etcd/runs/write-32x32/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261227-0.3.0-etcd/runs/write-100x10/quorate-etcd/5
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 4508 --poisson --results results/20261227-0.3.0-etcd/runs/open-70/quorate-etcd/5
# quorate-etcd is stopped, DATA removed

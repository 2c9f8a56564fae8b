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
scripts/bench etcd --bin target/tuned --secs 10 --rounds 5 --out results/20261227-0.3.0-etcd
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/etcd/1
# etcd is stopped, DATA removed
target/tuned/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261227-0.3.0-etcd/runs/paced-quiet/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 target/tuned/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 10 --no-preload --json >SCRATCH/lists.json --results results/20261227-0.3.0-etcd/runs/paced-lists/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261227-0.3.0-etcd/runs/paced-snapshot/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 22942511 --results results/20261227-0.3.0-etcd/runs/paced-compact/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --prefix auth/k --results results/20261227-0.3.0-etcd/runs/auth-off/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 32 --depth 32 --prefix auth/k --user writer:writer --results results/20261227-0.3.0-etcd/runs/auth-on/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
target/tuned/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261227-0.3.0-etcd/runs/paced-quiet/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 target/tuned/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 10 --no-preload --json >SCRATCH/lists.json --results results/20261227-0.3.0-etcd/runs/paced-lists/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261227-0.3.0-etcd/runs/paced-snapshot/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 18686727 --results results/20261227-0.3.0-etcd/runs/paced-compact/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --results results/20261227-0.3.0-etcd/runs/auth-off/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --user writer:writer --results results/20261227-0.3.0-etcd/runs/auth-on/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/etcd/2
# etcd is stopped, DATA removed
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/etcd/3
# etcd is stopped, DATA removed
target/tuned/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261227-0.3.0-etcd/runs/paced-quiet/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 target/tuned/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 10 --no-preload --json >SCRATCH/lists.json --results results/20261227-0.3.0-etcd/runs/paced-lists/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261227-0.3.0-etcd/runs/paced-snapshot/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 24741371 --results results/20261227-0.3.0-etcd/runs/paced-compact/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --results results/20261227-0.3.0-etcd/runs/auth-off/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --user writer:writer --results results/20261227-0.3.0-etcd/runs/auth-on/quorate-etcd/3
# quorate-etcd is stopped, DATA removed
target/tuned/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/quorate-etcd/4
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261227-0.3.0-etcd/runs/paced-quiet/quorate-etcd/4
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 target/tuned/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 10 --no-preload --json >SCRATCH/lists.json --results results/20261227-0.3.0-etcd/runs/paced-lists/quorate-etcd/4
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261227-0.3.0-etcd/runs/paced-snapshot/quorate-etcd/4
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 25340266 --results results/20261227-0.3.0-etcd/runs/paced-compact/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --results results/20261227-0.3.0-etcd/runs/auth-off/quorate-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --user writer:writer --results results/20261227-0.3.0-etcd/runs/auth-on/quorate-etcd/4
# quorate-etcd is stopped, DATA removed
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/etcd/4
# etcd is stopped, DATA removed
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/etcd/5
# etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 0 --conns 32 --depth 32 --keys 1000000 --key-size 32 --prefix many/k --reads 100 --results results/20261227-0.3.0-etcd/runs/memory/etcd/5
# etcd is stopped, DATA removed
target/tuned/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --conns 32 --depth 32 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261227-0.3.0-etcd/runs/guarded-32x32/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-mix/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-events --prefix k8s/k --results results/20261227-0.3.0-etcd/runs/k8s-events/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261227-0.3.0-etcd/runs/fanout-shared/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261227-0.3.0-etcd/runs/fanout-1000/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-renew/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261227-0.3.0-etcd/runs/lease-lapse/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload k8s-list-storm --scale full --prefix lists/k --results results/20261227-0.3.0-etcd/runs/k8s-list-storm/quorate-etcd/5
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261227-0.3.0-etcd/runs/paced-quiet/quorate-etcd/5
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 target/tuned/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 10 --no-preload --json >SCRATCH/lists.json --results results/20261227-0.3.0-etcd/runs/paced-lists/quorate-etcd/5
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261227-0.3.0-etcd/runs/paced-snapshot/quorate-etcd/5
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 25657174 --results results/20261227-0.3.0-etcd/runs/paced-compact/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --results results/20261227-0.3.0-etcd/runs/auth-off/quorate-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --prefix auth/k --user writer:writer --results results/20261227-0.3.0-etcd/runs/auth-on/quorate-etcd/5
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 0 --conns 32 --depth 32 --keys 1000000 --key-size 32 --prefix many/k --reads 100 --results results/20261227-0.3.0-etcd/runs/memory/quorate-etcd/5
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.158 --pause-secs 3 --timeout-ms 1000 --check --seed 1 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/01
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.478 --pause-secs 3 --timeout-ms 1000 --check --seed 2 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/02
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.403 --pause-secs 3 --timeout-ms 1000 --check --seed 3 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/03
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.268 --pause-secs 3 --timeout-ms 1000 --check --seed 4 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/04
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.342 --pause-secs 3 --timeout-ms 1000 --check --seed 5 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/05
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.289 --pause-secs 3 --timeout-ms 1000 --check --seed 1 --results results/20261227-0.3.0-etcd/runs/failover/etcd/01
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.280 --pause-secs 3 --timeout-ms 1000 --check --seed 2 --results results/20261227-0.3.0-etcd/runs/failover/etcd/02
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.346 --pause-secs 3 --timeout-ms 1000 --check --seed 3 --results results/20261227-0.3.0-etcd/runs/failover/etcd/03
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.282 --pause-secs 3 --timeout-ms 1000 --check --seed 4 --results results/20261227-0.3.0-etcd/runs/failover/etcd/04
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.149 --pause-secs 3 --timeout-ms 1000 --check --seed 5 --results results/20261227-0.3.0-etcd/runs/failover/etcd/05
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.165 --pause-secs 3 --timeout-ms 1000 --check --seed 6 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/06
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.296 --pause-secs 3 --timeout-ms 1000 --check --seed 7 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/07
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.158 --pause-secs 3 --timeout-ms 1000 --check --seed 8 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/08
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.290 --pause-secs 3 --timeout-ms 1000 --check --seed 9 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/09
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.247 --pause-secs 3 --timeout-ms 1000 --check --seed 10 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/10
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.140 --pause-secs 3 --timeout-ms 1000 --check --seed 6 --results results/20261227-0.3.0-etcd/runs/failover/etcd/06
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.429 --pause-secs 3 --timeout-ms 1000 --check --seed 7 --results results/20261227-0.3.0-etcd/runs/failover/etcd/07
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.459 --pause-secs 3 --timeout-ms 1000 --check --seed 8 --results results/20261227-0.3.0-etcd/runs/failover/etcd/08
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.235 --pause-secs 3 --timeout-ms 1000 --check --seed 9 --results results/20261227-0.3.0-etcd/runs/failover/etcd/09
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.367 --pause-secs 3 --timeout-ms 1000 --check --seed 10 --results results/20261227-0.3.0-etcd/runs/failover/etcd/10
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.151 --pause-secs 3 --timeout-ms 1000 --check --seed 11 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/11
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.479 --pause-secs 3 --timeout-ms 1000 --check --seed 12 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/12
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.459 --pause-secs 3 --timeout-ms 1000 --check --seed 13 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/13
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.145 --pause-secs 3 --timeout-ms 1000 --check --seed 14 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/14
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.404 --pause-secs 3 --timeout-ms 1000 --check --seed 15 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/15
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.420 --pause-secs 3 --timeout-ms 1000 --check --seed 11 --results results/20261227-0.3.0-etcd/runs/failover/etcd/11
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.222 --pause-secs 3 --timeout-ms 1000 --check --seed 12 --results results/20261227-0.3.0-etcd/runs/failover/etcd/12
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.425 --pause-secs 3 --timeout-ms 1000 --check --seed 13 --results results/20261227-0.3.0-etcd/runs/failover/etcd/13
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.236 --pause-secs 3 --timeout-ms 1000 --check --seed 14 --results results/20261227-0.3.0-etcd/runs/failover/etcd/14
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.419 --pause-secs 3 --timeout-ms 1000 --check --seed 15 --results results/20261227-0.3.0-etcd/runs/failover/etcd/15
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.427 --pause-secs 3 --timeout-ms 1000 --check --seed 16 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/16
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.475 --pause-secs 3 --timeout-ms 1000 --check --seed 17 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/17
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.295 --pause-secs 3 --timeout-ms 1000 --check --seed 18 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/18
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.253 --pause-secs 3 --timeout-ms 1000 --check --seed 19 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/19
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 5 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.361 --pause-secs 3 --timeout-ms 1000 --check --seed 20 --results results/20261227-0.3.0-etcd/runs/failover/quorate-etcd/20
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.473 --pause-secs 3 --timeout-ms 1000 --check --seed 16 --results results/20261227-0.3.0-etcd/runs/failover/etcd/16
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.235 --pause-secs 3 --timeout-ms 1000 --check --seed 17 --results results/20261227-0.3.0-etcd/runs/failover/etcd/17
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.331 --pause-secs 3 --timeout-ms 1000 --check --seed 18 --results results/20261227-0.3.0-etcd/runs/failover/etcd/18
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.298 --pause-secs 3 --timeout-ms 1000 --check --seed 19 --results results/20261227-0.3.0-etcd/runs/failover/etcd/19
loadgen run --target etcd --cluster DATA/cluster.json --workload vigil --secs 8 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 6 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.105 --pause-secs 3 --timeout-ms 1000 --check --seed 20 --results results/20261227-0.3.0-etcd/runs/failover/etcd/20
# etcd is stopped, DATA removed

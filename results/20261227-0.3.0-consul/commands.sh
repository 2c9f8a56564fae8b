#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench consul --bin target/tuned --secs 10 --rounds 5 --rows write,read --out results/20261227-0.3.0-consul
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/consul/1
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/consul/1
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/quorate-consul/1
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/quorate-consul/2
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/quorate-consul/2
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/consul/2
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/consul/2
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/consul/3
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/consul/3
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/quorate-consul/3
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/quorate-consul/3
# quorate-consul is stopped, DATA removed
# Another program had used the machine during round 3 of quorate-consul. That round is deleted and measured again.
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/quorate-consul/3
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/quorate-consul/3
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/quorate-consul/4
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/quorate-consul/4
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/consul/4
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/consul/4
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/consul/5
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/consul/5
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/write-1/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-stale-1/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-consistent-1/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261227-0.3.0-consul/runs/read-default-1/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261227-0.3.0-consul/runs/read-default-256/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261227-0.3.0-consul/runs/read-stale-256/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261227-0.3.0-consul/runs/write-64/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261227-0.3.0-consul/runs/write-256/quorate-consul/5
chrt -f 1 loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 256 --depth 1 --rate 2000 --poisson --results results/20261227-0.3.0-consul/runs/write-open-2k/quorate-consul/5
# quorate-consul is stopped, DATA removed

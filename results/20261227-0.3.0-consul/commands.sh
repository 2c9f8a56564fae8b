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
scripts/bench consul --bin target/tuned --secs 10 --rounds 5 --checks 1000 --keys 200000 --kills 10 --out results/20261227-0.3.0-consul
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/consul/1
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/consul/1
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/consul/1
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/quorate-consul/1
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/quorate-consul/1
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/quorate-consul/2
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/quorate-consul/2
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/quorate-consul/2
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/consul/2
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/consul/2
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/consul/2
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/consul/3
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/consul/3
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/consul/3
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/consul/3
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/quorate-consul/3
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/quorate-consul/3
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/quorate-consul/3
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/quorate-consul/4
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/quorate-consul/4
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/quorate-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/quorate-consul/4
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/consul/4
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/consul/4
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/consul/4
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/consul/5
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/consul/5
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/consul/5
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 0 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261227-0.3.0-consul/runs/memory/consul/5
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-services --results results/20261227-0.3.0-consul/runs/services/consul/5
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --conns 32 --depth 1 --secs 10 --warmup 0 --cluster DATA/cluster.json  # until no more files are made for the log
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261227-0.3.0-consul/runs/dns-a/quorate-consul/5
loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261227-0.3.0-consul/runs/dns-srv/quorate-consul/5
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5189 --poisson --results results/20261227-0.3.0-consul/runs/dns-open-a/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-register --results results/20261227-0.3.0-consul/runs/register/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --results results/20261227-0.3.0-consul/runs/fanout/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 1000 --results results/20261227-0.3.0-consul/runs/ttl/quorate-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-scale-10k --clients 1000 --results results/20261227-0.3.0-consul/runs/scale/quorate-consul/5
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 0 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261227-0.3.0-consul/runs/memory/quorate-consul/5
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-services --results results/20261227-0.3.0-consul/runs/services/quorate-consul/5
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.390 --pause-secs 3 --timeout-ms 5000 --check --seed 1 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/01
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.275 --pause-secs 3 --timeout-ms 5000 --check --seed 2 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/02
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.224 --pause-secs 3 --timeout-ms 5000 --check --seed 3 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/03
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.114 --pause-secs 3 --timeout-ms 5000 --check --seed 4 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/04
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.287 --pause-secs 3 --timeout-ms 5000 --check --seed 5 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/05
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.363 --pause-secs 3 --timeout-ms 5000 --check --seed 1 --results results/20261227-0.3.0-consul/runs/failover/consul/01
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.269 --pause-secs 3 --timeout-ms 5000 --check --seed 2 --results results/20261227-0.3.0-consul/runs/failover/consul/02
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.295 --pause-secs 3 --timeout-ms 5000 --check --seed 3 --results results/20261227-0.3.0-consul/runs/failover/consul/03
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.368 --pause-secs 3 --timeout-ms 5000 --check --seed 4 --results results/20261227-0.3.0-consul/runs/failover/consul/04
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.189 --pause-secs 3 --timeout-ms 5000 --check --seed 5 --results results/20261227-0.3.0-consul/runs/failover/consul/05
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.272 --pause-secs 3 --timeout-ms 5000 --check --seed 6 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/06
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.218 --pause-secs 3 --timeout-ms 5000 --check --seed 7 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/07
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.170 --pause-secs 3 --timeout-ms 5000 --check --seed 8 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/08
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.167 --pause-secs 3 --timeout-ms 5000 --check --seed 9 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/09
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.416 --pause-secs 3 --timeout-ms 5000 --check --seed 10 --results results/20261227-0.3.0-consul/runs/failover/quorate-consul/10
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.295 --pause-secs 3 --timeout-ms 5000 --check --seed 6 --results results/20261227-0.3.0-consul/runs/failover/consul/06
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.484 --pause-secs 3 --timeout-ms 5000 --check --seed 7 --results results/20261227-0.3.0-consul/runs/failover/consul/07
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.146 --pause-secs 3 --timeout-ms 5000 --check --seed 8 --results results/20261227-0.3.0-consul/runs/failover/consul/08
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.310 --pause-secs 3 --timeout-ms 5000 --check --seed 9 --results results/20261227-0.3.0-consul/runs/failover/consul/09
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.155 --pause-secs 3 --timeout-ms 5000 --check --seed 10 --results results/20261227-0.3.0-consul/runs/failover/consul/10
# consul is stopped, DATA removed
scripts/bench consul --bin target/tuned --secs 10 --rounds 5 --checks 1000 --keys 200000 --kills 10 --rows parked --out results/20261227-0.3.0-consul
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --spread leader --results results/20261227-0.3.0-consul/runs/parked/consul/5
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-fanout --clients 10000 --spread leader --results results/20261227-0.3.0-consul/runs/parked/quorate-consul/5
# quorate-consul is stopped, DATA removed

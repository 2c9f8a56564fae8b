#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench consul --bin BIN --rows ttl,memory --clients 3000 --keys 200000 --out results/20261222-consul-rest
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-ttl --clients 3000 --results results/20261222-consul-rest/runs/ttl/consul/1
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-ttl --clients 3000 --results results/20261222-consul-rest/runs/ttl/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 3000 --results results/20261222-consul-rest/runs/ttl/quorate-consul/2
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 3000 --results results/20261222-consul-rest/runs/ttl/consul/2
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 3000 --results results/20261222-consul-rest/runs/ttl/consul/3
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 0 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261222-consul-rest/runs/memory/consul/3
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --workload consul-ttl --clients 3000 --results results/20261222-consul-rest/runs/ttl/quorate-consul/3
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 0 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261222-consul-rest/runs/memory/quorate-consul/3
# quorate-consul is stopped, DATA removed

#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench consul --rows parked,services,failover,memory,ttl --rounds 1 --kills 6 --clients 2000 --keys 200000 --bin target/release --out results/20261221-consul-rest
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 4 --warmup 1 --ceiling 1 --workload consul-fanout --clients 2000 --spread leader --results results/20261221-consul-rest/runs/parked/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-ttl --clients 2000 --results results/20261221-consul-rest/runs/ttl/consul/1
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 1 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261221-consul-rest/runs/memory/consul/1
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 4 --warmup 1 --ceiling 1 --workload consul-services --results results/20261221-consul-rest/runs/services/consul/1
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 4 --warmup 1 --ceiling 1 --workload consul-fanout --clients 2000 --spread leader --results results/20261221-consul-rest/runs/parked/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 1 --workload consul-ttl --clients 2000 --results results/20261221-consul-rest/runs/ttl/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 1 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261221-consul-rest/runs/memory/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --secs 4 --warmup 1 --ceiling 1 --workload consul-services --results results/20261221-consul-rest/runs/services/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.163 --pause-secs 3 --timeout-ms 5000 --check --seed 1 --results results/20261221-consul-rest/runs/failover/quorate-consul/01
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.411 --pause-secs 3 --timeout-ms 5000 --check --seed 2 --results results/20261221-consul-rest/runs/failover/quorate-consul/02
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.349 --pause-secs 3 --timeout-ms 5000 --check --seed 3 --results results/20261221-consul-rest/runs/failover/quorate-consul/03
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.483 --pause-secs 3 --timeout-ms 5000 --check --seed 4 --results results/20261221-consul-rest/runs/failover/quorate-consul/04
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.149 --pause-secs 3 --timeout-ms 5000 --check --seed 5 --results results/20261221-consul-rest/runs/failover/quorate-consul/05
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.335 --pause-secs 3 --timeout-ms 5000 --check --seed 1 --results results/20261221-consul-rest/runs/failover/consul/01
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.128 --pause-secs 3 --timeout-ms 5000 --check --seed 2 --results results/20261221-consul-rest/runs/failover/consul/02
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.361 --pause-secs 3 --timeout-ms 5000 --check --seed 3 --results results/20261221-consul-rest/runs/failover/consul/03
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.274 --pause-secs 3 --timeout-ms 5000 --check --seed 4 --results results/20261221-consul-rest/runs/failover/consul/04
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.240 --pause-secs 3 --timeout-ms 5000 --check --seed 5 --results results/20261221-consul-rest/runs/failover/consul/05
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 5 &
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.329 --pause-secs 3 --timeout-ms 5000 --check --seed 6 --results results/20261221-consul-rest/runs/failover/quorate-consul/06
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --workload consul-vigil --spread followers --secs 10 &
loadgen run --target consul --cluster DATA/cluster.json --secs 8 --warmup 1 --ceiling 0 --workload failover-kill --fault kill --fault-at 1.212 --pause-secs 3 --timeout-ms 5000 --check --seed 6 --results results/20261221-consul-rest/runs/failover/consul/06
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 1 --warmup 0 --ceiling 1 --conns 256 --depth 1 --keys 200000 --key-size 32 --prefix many/k --reads 100 --results results/20261221-consul-rest/runs/memory/consul/1
# consul is stopped, DATA removed

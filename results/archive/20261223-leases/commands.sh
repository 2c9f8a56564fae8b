#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench leases --rows native --out OUT --bin target/tuned
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target native --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results OUT/runs/native-1/quorate-native/1
# quorate-native is stopped, DATA removed

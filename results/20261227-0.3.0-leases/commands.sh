#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench leases --bin target/tuned --out results/20261227-0.3.0-leases
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 600 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/etcd-1/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --watchers 10 --results results/20261227-0.3.0-leases/runs/etcd-10/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target native --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/native-1/quorate-native/1
# quorate-native is stopped, DATA removed
scripts/bench leases --bin target/tuned --out results/20261227-0.3.0-leases
quorate dev --nodes 3 --data DATA --port-offset 17000 &
# the nodes are stopped and formatted again, with hold-feature-level = 2
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/level-2/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/level-3/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/level-3/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
# the nodes are stopped and formatted again, with hold-feature-level = 2
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/level-2/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
# the nodes are stopped and formatted again, with hold-feature-level = 2
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/level-2/quorate-etcd/3
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/level-3/quorate-etcd/3
# quorate-etcd is stopped, DATA removed
scripts/bench leases --bin target/tuned --earlier target/earlier --out results/20261227-0.3.0-leases
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/build-earlier/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/build-now/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/build-now/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/build-earlier/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/build-earlier/quorate-etcd/3
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 60 --warmup 5 --ceiling 0 --workload k8s-leases --scale full --results results/20261227-0.3.0-leases/runs/build-now/quorate-etcd/3
# quorate-etcd is stopped, DATA removed

#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench ceilings --bin target/tuned --secs 10 --rounds 5 --out results/20261227-0.3.0-ceilings
loadgen null --protocol zk --listen 127.0.0.1:24411 &
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-zk/1
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-zk/1
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1719085 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-zk/1
# null-zk is stopped, DATA removed
loadgen null --protocol native --listen 127.0.0.1:24411 &
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-native/1
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-native/1
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1478169 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-native/1
# null-native is stopped, DATA removed
loadgen null --protocol etcd --listen 127.0.0.1:24411 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1019166 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-etcd/1
# null-etcd is stopped, DATA removed
loadgen null --protocol consul --listen 127.0.0.1:24411 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 852028 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-consul/1
# null-consul is stopped, DATA removed
loadgen null --protocol native --listen 127.0.0.1:24411 &
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-native/2
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-native/2
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1504336 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-native/2
# null-native is stopped, DATA removed
loadgen null --protocol etcd --listen 127.0.0.1:24411 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1247395 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-etcd/2
# null-etcd is stopped, DATA removed
loadgen null --protocol consul --listen 127.0.0.1:24411 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 751499 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-consul/2
# null-consul is stopped, DATA removed
loadgen null --protocol zk --listen 127.0.0.1:24411 &
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-zk/2
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-zk/2
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1271238 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-zk/2
# null-zk is stopped, DATA removed
loadgen null --protocol etcd --listen 127.0.0.1:24411 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1212852 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-etcd/3
# null-etcd is stopped, DATA removed
loadgen null --protocol consul --listen 127.0.0.1:24411 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 702024 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-consul/3
# null-consul is stopped, DATA removed
loadgen null --protocol zk --listen 127.0.0.1:24411 &
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-zk/3
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-zk/3
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1679298 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-zk/3
# null-zk is stopped, DATA removed
loadgen null --protocol native --listen 127.0.0.1:24411 &
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-native/3
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-native/3
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1304403 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-native/3
# null-native is stopped, DATA removed
loadgen null --protocol consul --listen 127.0.0.1:24411 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-consul/4
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 751369 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-consul/4
# null-consul is stopped, DATA removed
loadgen null --protocol zk --listen 127.0.0.1:24411 &
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-zk/4
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-zk/4
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1321212 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-zk/4
# null-zk is stopped, DATA removed
loadgen null --protocol native --listen 127.0.0.1:24411 &
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-native/4
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-native/4
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1801481 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-native/4
# null-native is stopped, DATA removed
loadgen null --protocol etcd --listen 127.0.0.1:24411 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-etcd/4
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1222428 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-etcd/4
# null-etcd is stopped, DATA removed
loadgen null --protocol zk --listen 127.0.0.1:24411 &
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-zk/5
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-zk/5
loadgen run --target zk --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1640047 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-zk/5
# null-zk is stopped, DATA removed
loadgen null --protocol native --listen 127.0.0.1:24411 &
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-native/5
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-native/5
loadgen run --target native --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1742991 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-native/5
# null-native is stopped, DATA removed
loadgen null --protocol etcd --listen 127.0.0.1:24411 &
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-etcd/5
loadgen run --target etcd --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 1177090 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-etcd/5
# null-etcd is stopped, DATA removed
loadgen null --protocol consul --listen 127.0.0.1:24411 &
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --results results/20261227-0.3.0-ceilings/runs/write/null-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --reads 100 --results results/20261227-0.3.0-ceilings/runs/read/null-consul/5
loadgen run --target consul --cluster DATA/cluster.json --secs 10 --warmup 1 --ceiling 0 --conns 32 --depth 32 --no-preload --rate 838017 --results results/20261227-0.3.0-ceilings/runs/write-open-70/null-consul/5
# null-consul is stopped, DATA removed

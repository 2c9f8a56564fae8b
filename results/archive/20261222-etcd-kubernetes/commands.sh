#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench etcd --bin BIN --secs 3 --rows guarded,k8s-mix,fanout,write-1x1,paced --out results/20261222-etcd-kubernetes
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --results results/20261222-etcd-kubernetes/runs/write-1x1/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd-kubernetes/runs/guarded-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd-kubernetes/runs/k8s-mix/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd-kubernetes/runs/fanout-shared/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 1000 --results results/20261222-etcd-kubernetes/runs/fanout-1000/etcd/1
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --conns 32 --depth 32 --secs 6
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --results results/20261222-etcd-kubernetes/runs/write-1x1/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd-kubernetes/runs/guarded-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd-kubernetes/runs/k8s-mix/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd-kubernetes/runs/fanout-shared/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 1000 --results results/20261222-etcd-kubernetes/runs/fanout-1000/quorate-etcd/1
loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261222-etcd-kubernetes/runs/paced-quiet/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 BIN/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 3 --no-preload --json >SCRATCH/lists.json --results results/20261222-etcd-kubernetes/runs/paced-lists/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261222-etcd-kubernetes/runs/paced-snapshot/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 2455439 --results results/20261222-etcd-kubernetes/runs/paced-compact/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --conns 32 --depth 32 --secs 6
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd-kubernetes/runs/write-1x1/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd-kubernetes/runs/guarded-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd-kubernetes/runs/k8s-mix/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd-kubernetes/runs/fanout-shared/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd-kubernetes/runs/fanout-1000/quorate-etcd/2
loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261222-etcd-kubernetes/runs/paced-quiet/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 BIN/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 3 --no-preload --json >SCRATCH/lists.json --results results/20261222-etcd-kubernetes/runs/paced-lists/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261222-etcd-kubernetes/runs/paced-snapshot/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 2513620 --results results/20261222-etcd-kubernetes/runs/paced-compact/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd-kubernetes/runs/write-1x1/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd-kubernetes/runs/guarded-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd-kubernetes/runs/k8s-mix/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd-kubernetes/runs/fanout-shared/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd-kubernetes/runs/fanout-1000/etcd/2
# etcd is stopped, DATA removed
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd-kubernetes/runs/write-1x1/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd-kubernetes/runs/guarded-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd-kubernetes/runs/k8s-mix/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd-kubernetes/runs/fanout-shared/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd-kubernetes/runs/fanout-1000/etcd/3
# etcd is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --conns 32 --depth 32 --secs 6
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd-kubernetes/runs/write-1x1/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd-kubernetes/runs/guarded-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd-kubernetes/runs/k8s-mix/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd-kubernetes/runs/fanout-shared/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd-kubernetes/runs/fanout-1000/quorate-etcd/3
loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --results results/20261222-etcd-kubernetes/runs/paced-quiet/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 BIN/loadgen run --target etcd --workload k8s-list-storm --scale full --prefix lists/k --warmup 0 --cluster DATA/cluster.json --secs 3 --no-preload --json >SCRATCH/lists.json --results results/20261222-etcd-kubernetes/runs/paced-lists/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 snapshot save SCRATCH/saved.db --results results/20261222-etcd-kubernetes/runs/paced-snapshot/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 10000 --poisson --prefix paced/k --fault-at 0 --fault-cmd chrt -o 0 PEERS/etcd-3.7.3/etcdctl --endpoints 127.0.0.1:19379 --command-timeout 60s compaction --physical 2471778 --results results/20261222-etcd-kubernetes/runs/paced-compact/quorate-etcd/3
# quorate-etcd is stopped, DATA removed

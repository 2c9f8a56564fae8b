#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench etcd --bin target/release --secs 3 --kills 10 --rows write,read,guarded,open-70,k8s-mix,fanout,lease,first-put --out results/20261222-etcd
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --results results/20261222-etcd/runs/write-1x1/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261222-etcd/runs/read-1x1/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --results results/20261222-etcd/runs/read-lin-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261222-etcd/runs/read-ser-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --results results/20261222-etcd/runs/write-32x32/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261222-etcd/runs/write-100x10/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd/runs/guarded-32x32/etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 6872 --poisson --results results/20261222-etcd/runs/open-70/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd/runs/k8s-mix/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd/runs/fanout-shared/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 1000 --results results/20261222-etcd/runs/fanout-1000/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload lease-renew --clients 10000 --results results/20261222-etcd/runs/lease-renew/etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload lease-lapse --clients 10000 --results results/20261222-etcd/runs/lease-lapse/etcd/1
# etcd is stopped, DATA removed
target/release/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --conns 32 --depth 32 --secs 6
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --results results/20261222-etcd/runs/write-1x1/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261222-etcd/runs/read-1x1/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --results results/20261222-etcd/runs/read-lin-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261222-etcd/runs/read-ser-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --results results/20261222-etcd/runs/write-32x32/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261222-etcd/runs/write-100x10/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd/runs/guarded-32x32/quorate-etcd/1
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 32 --depth 32 --rate 6872 --poisson --results results/20261222-etcd/runs/open-70/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd/runs/k8s-mix/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd/runs/fanout-shared/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload fanout --clients 1000 --results results/20261222-etcd/runs/fanout-1000/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload lease-renew --clients 10000 --results results/20261222-etcd/runs/lease-renew/quorate-etcd/1
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload lease-lapse --clients 10000 --results results/20261222-etcd/runs/lease-lapse/quorate-etcd/1
# quorate-etcd is stopped, DATA removed
target/release/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --conns 32 --depth 32 --secs 6
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd/runs/write-1x1/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261222-etcd/runs/read-1x1/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261222-etcd/runs/read-lin-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261222-etcd/runs/read-ser-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261222-etcd/runs/write-32x32/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261222-etcd/runs/write-100x10/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd/runs/guarded-32x32/quorate-etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 6872 --poisson --results results/20261222-etcd/runs/open-70/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd/runs/k8s-mix/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd/runs/fanout-shared/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd/runs/fanout-1000/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261222-etcd/runs/lease-renew/quorate-etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261222-etcd/runs/lease-lapse/quorate-etcd/2
# quorate-etcd is stopped, DATA removed
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd/runs/write-1x1/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261222-etcd/runs/read-1x1/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261222-etcd/runs/read-lin-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261222-etcd/runs/read-ser-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261222-etcd/runs/write-32x32/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261222-etcd/runs/write-100x10/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd/runs/guarded-32x32/etcd/2
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 6872 --poisson --results results/20261222-etcd/runs/open-70/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd/runs/k8s-mix/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd/runs/fanout-shared/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd/runs/fanout-1000/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261222-etcd/runs/lease-renew/etcd/2
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261222-etcd/runs/lease-lapse/etcd/2
# etcd is stopped, DATA removed
PEERS/etcd-3.7.3/etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
scripts/peers start etcd --data DATA --nodes 3 
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd/runs/write-1x1/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261222-etcd/runs/read-1x1/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261222-etcd/runs/read-lin-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261222-etcd/runs/read-ser-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261222-etcd/runs/write-32x32/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261222-etcd/runs/write-100x10/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd/runs/guarded-32x32/etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 6872 --poisson --results results/20261222-etcd/runs/open-70/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd/runs/k8s-mix/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd/runs/fanout-shared/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd/runs/fanout-1000/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261222-etcd/runs/lease-renew/etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261222-etcd/runs/lease-lapse/etcd/3
# etcd is stopped, DATA removed
target/release/quorate etcd --name fresh --data-dir SCRATCH/fresh --listen-client-urls http://127.0.0.1:20379 --advertise-client-urls http://127.0.0.1:20379 --listen-peer-urls http://127.0.0.1:20380 --initial-advertise-peer-urls http://127.0.0.1:20380 --initial-cluster fresh=http://127.0.0.1:20380 & # until a Put is taken
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target etcd --cluster DATA/cluster.json --conns 32 --depth 32 --secs 6
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --results results/20261222-etcd/runs/write-1x1/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --spread leader --reads 100 --results results/20261222-etcd/runs/read-1x1/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --results results/20261222-etcd/runs/read-lin-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --reads 100 --read-mode local --results results/20261222-etcd/runs/read-ser-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --results results/20261222-etcd/runs/write-32x32/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 100 --depth 10 --value-size 256 --prefix large/k --results results/20261222-etcd/runs/write-100x10/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload etcd-guarded --prefix guarded/k --results results/20261222-etcd/runs/guarded-32x32/quorate-etcd/3
chrt -f 1 loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 32 --depth 32 --rate 6872 --poisson --results results/20261222-etcd/runs/open-70/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload k8s-mix --prefix k8s/k --results results/20261222-etcd/runs/k8s-mix/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 10000 --connections 100 --results results/20261222-etcd/runs/fanout-shared/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload fanout --clients 1000 --results results/20261222-etcd/runs/fanout-1000/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-renew --clients 10000 --results results/20261222-etcd/runs/lease-renew/quorate-etcd/3
loadgen run --target etcd --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload lease-lapse --clients 10000 --results results/20261222-etcd/runs/lease-lapse/quorate-etcd/3
# quorate-etcd is stopped, DATA removed

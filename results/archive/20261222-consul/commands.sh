#!/bin/sh
# Every command in order, from the top of the repository.
scripts/bench consul --bin BIN --secs 3 --rows write,read,register,dns --out results/20261222-consul
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/write-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-stale-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-consistent-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-default-1/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --results results/20261222-consul/runs/read-default-256/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261222-consul/runs/read-stale-256/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --results results/20261222-consul/runs/write-64/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 256 --depth 1 --results results/20261222-consul/runs/write-256/consul/1
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261222-consul/runs/dns-a/consul/1
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261222-consul/runs/dns-srv/consul/1
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --rate 5711 --poisson --results results/20261222-consul/runs/dns-open-a/consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload consul-register --results results/20261222-consul/runs/register/consul/1
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/write-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-stale-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-consistent-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-default-1/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --results results/20261222-consul/runs/read-default-256/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261222-consul/runs/read-stale-256/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --results results/20261222-consul/runs/write-64/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 256 --depth 1 --results results/20261222-consul/runs/write-256/quorate-consul/1
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261222-consul/runs/dns-a/quorate-consul/1
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261222-consul/runs/dns-srv/quorate-consul/1
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --conns 64 --depth 1 --timeout-ms 1000 --rate 5711 --poisson --results results/20261222-consul/runs/dns-open-a/quorate-consul/1
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 1 --workload consul-register --results results/20261222-consul/runs/register/quorate-consul/1
# quorate-consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/write-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-stale-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-consistent-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-default-1/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261222-consul/runs/read-default-256/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261222-consul/runs/read-stale-256/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261222-consul/runs/write-64/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261222-consul/runs/write-256/quorate-consul/2
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261222-consul/runs/dns-a/quorate-consul/2
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261222-consul/runs/dns-srv/quorate-consul/2
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5711 --poisson --results results/20261222-consul/runs/dns-open-a/quorate-consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload consul-register --results results/20261222-consul/runs/register/quorate-consul/2
# quorate-consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/write-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-stale-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-consistent-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-default-1/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261222-consul/runs/read-default-256/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261222-consul/runs/read-stale-256/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261222-consul/runs/write-64/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261222-consul/runs/write-256/consul/2
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261222-consul/runs/dns-a/consul/2
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261222-consul/runs/dns-srv/consul/2
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5711 --poisson --results results/20261222-consul/runs/dns-open-a/consul/2
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload consul-register --results results/20261222-consul/runs/register/consul/2
# consul is stopped, DATA removed
scripts/peers start consul --data DATA --nodes 3 
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/write-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-stale-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-consistent-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-default-1/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261222-consul/runs/read-default-256/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261222-consul/runs/read-stale-256/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261222-consul/runs/write-64/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261222-consul/runs/write-256/consul/3
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261222-consul/runs/dns-a/consul/3
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261222-consul/runs/dns-srv/consul/3
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5711 --poisson --results results/20261222-consul/runs/dns-open-a/consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload consul-register --results results/20261222-consul/runs/register/consul/3
# consul is stopped, DATA removed
quorate dev --nodes 3 --data DATA --port-offset 17000 &
loadgen run --target consul --cluster DATA/cluster.json --conns 32 --depth 1 --secs 6
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/write-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode local --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-stale-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --read-mode linearizable --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-consistent-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --reads 100 --conns 1 --depth 1 --keys 1000 --spread leader --results results/20261222-consul/runs/read-default-1/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --results results/20261222-consul/runs/read-default-256/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --reads 100 --read-mode local --results results/20261222-consul/runs/read-stale-256/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --results results/20261222-consul/runs/write-64/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 256 --depth 1 --results results/20261222-consul/runs/write-256/quorate-consul/3
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --results results/20261222-consul/runs/dns-a/quorate-consul/3
loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --record srv --results results/20261222-consul/runs/dns-srv/quorate-consul/3
chrt -f 1 loadgen run --target dns --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --conns 64 --depth 1 --timeout-ms 1000 --rate 5711 --poisson --results results/20261222-consul/runs/dns-open-a/quorate-consul/3
loadgen run --target consul --cluster DATA/cluster.json --secs 3 --warmup 1 --ceiling 0 --workload consul-register --results results/20261222-consul/runs/register/quorate-consul/3
# quorate-consul is stopped, DATA removed

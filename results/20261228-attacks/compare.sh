#!/usr/bin/env bash
# Runs two builds in turns, and prints one line of JSON for each run: compare.sh OLD NEW LOADGEN
for program in "$1" "$2" "$2" "$1"; do
  data=$(mktemp -d -p /var/tmp)
  "$program" dev --nodes 3 --data "$data" --disk 1500M --port-offset 15000 >/dev/null 2>&1 &
  for _ in $(seq 300); do [ -e "$data/cluster.json" ] || sleep 0.1; done
  sleep 5
  for target in native zk etcd consul; do
    shape=(--conns 32 --depth 32)
    [ $target != consul ] || shape=(--conns 256 --depth 1)
    for reads in 0 100; do
      "$3" run --target $target --cluster "$data/cluster.json" "${shape[@]}" --reads $reads --secs 3 --warmup 1 --json |
        jq -c --arg build "${program##*/}" --arg target $target --argjson reads $reads '{$build, $target, $reads, ops_per_s, server_cpu_us_per_op}'
    done
  done
  kill $!
  wait
  rm -rf "$data"
done

#!/usr/bin/env bash
# Alternates short runs of writes between two running clusters of `quorate dev`: interleave.sh LOADGEN OLD_DATA NEW_DATA
for target in native zk etcd consul; do
  shape=(--conns 32 --depth 32)
  [ $target != consul ] || shape=(--conns 256 --depth 1)
  for _ in 1 2 3 4; do
    for build in before after after before; do
      data=$2
      [ $build = before ] || data=$3
      "$1" run --target $target --cluster "$data/cluster.json" "${shape[@]}" --reads 0 --secs 1 --warmup 1 --json |
        jq -c --arg build $build --arg target $target '{$build, $target, ops_per_s, server_cpu_us_per_op}'
    done
  done
done

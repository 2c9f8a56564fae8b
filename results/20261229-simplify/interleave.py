#!/usr/bin/env python3
"""Compares the CPU time per write of two builds, and prints one JSON line for each run.

Usage: interleave.py LOADGEN BEFORE AFTER ROUNDS [PROTOCOL...]

Each round starts a new cluster of three nodes for each build. The clusters then take turns under one second of load, in the
order ABBAABBA. The builds swap these roles in each round. The nodes run on core 0, and loadgen runs on core 1.
"""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager

loadgen, before, after, rounds, *protocols = sys.argv[1:]
BUILDS = {"before": before, "after": after}


@contextmanager
def cluster(build, port_offset):
    with tempfile.TemporaryDirectory(dir=".") as data:
        command = ["taskset", "-c", "0", BUILDS[build], "dev", "--nodes=3", f"--data={data}", f"--port-offset={port_offset}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            try:
                next(line for line in process.stdout if line.startswith(b"ready"))
                yield f"{data}/cluster.json"
            finally:
                process.terminate()
                process.communicate()


def run(protocol, cluster_file, *flags):
    shape = ["--conns=256", "--depth=1"] if protocol == "consul" else ["--conns=32", "--depth=32"]
    command = ["taskset", "-c", "1", loadgen, "run", f"--target={protocol}", f"--cluster={cluster_file}", *shape]
    return json.loads(subprocess.check_output([*command, "--reads=0", "--secs=1", "--json", *flags], stderr=subprocess.DEVNULL))


for number in range(int(rounds)):
    a, b = sorted(BUILDS, reverse=number % 2 == 1)
    with ExitStack() as stack:
        clusters = {a: stack.enter_context(cluster(a, 11000)), b: stack.enter_context(cluster(b, 12000))}
        for protocol in protocols or ["native", "zk", "etcd", "consul"]:
            for build in a, b:
                run(protocol, clusters[build], "--warmup=0")  # Creates the keys and warms the cluster up.
            for build in [a, b, b, a] * 2:
                result = run(protocol, clusters[build], "--warmup=0", "--no-preload")
                figures = {key: result[key] for key in ["ops_per_s", "server_cpu_us_per_op"]}
                print(json.dumps({"round": number, "protocol": protocol, "build": build, **figures}), flush=True)

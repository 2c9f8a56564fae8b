#!/usr/bin/env python3
"""Compares two builds under several loads, and prints one JSON line for each run.

Usage: compare.py LOADGEN BEFORE AFTER ROUNDS [LOAD...]

Each round starts a new cluster for each build and load. The clusters take turns under one second of load, in the order ABBA.
The builds swap these roles in each round. If the nodes have one thread, they run on core 0, and loadgen runs on core 1.
"""

import json
import re
import subprocess
import sys
import tempfile
import urllib.request
from contextlib import contextmanager

loadgen, before, after, rounds, *selected = sys.argv[1:]
BUILDS = {"before": before, "after": after}
LOCAL = "--reads=100 --read-mode=local"
# The number of nodes, the number of cores that their layout assumes, and the flags of loadgen.
LOADS = {
    "native": (1, 1, f"--target=native {LOCAL}"),
    "etcd": (1, 1, f"--target=etcd {LOCAL}"),
    "zk": (1, 1, f"--target=zk {LOCAL}"),
    "native-16k": (1, 1, f"--target=native {LOCAL} --keys=1000 --value-size=16384 --conns=8 --depth=8"),
    "native-64k": (1, 1, f"--target=native {LOCAL} --keys=1000 --value-size=65536 --conns=8 --depth=8"),
    "lone": (1, 1, f"--target=native {LOCAL} --conns=1 --depth=1"),
    "lone-2": (1, 2, f"--target=native {LOCAL} --conns=1 --depth=1"),
    "native-2": (1, 2, f"--target=native {LOCAL}"),
    "linearizable": (3, 1, "--target=native --reads=100 --read-mode=linearizable"),
    "writes": (3, 1, "--target=native --reads=0"),
    "mixed": (3, 1, "--target=native --reads=90 --read-mode=local"),
    "mixed-4": (1, 4, "--target=native --reads=90 --read-mode=local"),
    "etcd-mixed-4": (3, 4, "--target=etcd --reads=90 --read-mode=linearizable"),
    "zk-mixed-4": (1, 4, "--target=zk --reads=90 --read-mode=local"),
}


@contextmanager
def cluster(build, nodes, cores, port_offset):
    with tempfile.TemporaryDirectory(dir=".") as data:
        command = ["taskset", "-c", "0" if cores == 1 else "0,1", BUILDS[build], "dev", f"--nodes={nodes}", f"--cores={cores}"]
        command += [f"--data={data}", f"--port-offset={port_offset}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            try:
                next(line for line in process.stdout if line.startswith(b"ready"))
                yield f"{data}/cluster.json"
            finally:
                process.terminate()
                process.communicate()


def run(cluster_file, cores, flags):
    command = ["taskset", "-c", "1" if cores == 1 else "0,1", loadgen, "run", f"--cluster={cluster_file}", *flags.split()]
    process = subprocess.run([*command, "--secs=1", "--warmup=0", "--json"], capture_output=True)
    assert process.returncode in (0, 5), process.stderr  # 5 means that loadgen was the bottleneck.
    return json.loads(process.stdout)


def read_counts(cluster_file):
    nodes = json.load(open(cluster_file))["nodes"]
    text = "".join(urllib.request.urlopen(f"http://{node['admin']}/metrics").read().decode() for node in nodes)
    return [sum(map(int, re.findall(rf"\nquorate_edge_{name}_total\S* (\d+)", text))) for name in ["reads", "reads_from_view"]]


for number in range(int(rounds)):
    a, b = sorted(BUILDS, reverse=number % 2 == 1)
    for load in selected or LOADS:
        nodes, cores, flags = LOADS[load]
        with cluster(a, nodes, cores, 11000) as first, cluster(b, nodes, cores, 12000) as second:
            for file in first, second:
                run(file, cores, flags)  # Creates the keys.
            for build, file in (a, first), (b, second), (b, second), (a, first):
                old_counts, result = read_counts(file), run(file, cores, f"{flags} --no-preload")
                reads, from_view = (new - old for new, old in zip(read_counts(file), old_counts))
                figures = {key: result[key] for key in ["ops_per_s", "server_cpu_us_per_op", "p50_us", "errors", "client_bound"]}
                print(json.dumps({"round": number, "load": load, "build": build, **figures, "reads": reads, "from_view": from_view}), flush=True)

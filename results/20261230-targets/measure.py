#!/usr/bin/env python3
"""Runs one comparison, and prints a JSON line for each run. All its systems stay up, and take turns under load.

Usage, in the repository's root: measure.py hollow|consul|scaling|leases BIN BIN_OF_0.3.0
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack

comparison, new, old = sys.argv[1:]
NOW, OLD = f"{new}/quorate dev --nodes=3", f"{old}/quorate dev --nodes=3"
CONSUL_READS = "--target=consul --conns=256 --depth=1 --reads=100 --keys=1000"
LOCAL_READS = "--target=native --reads=100 --read-mode=local --conns=32"
# The systems, the loads, the number of rounds, the seconds of warm-up, and the seconds of each run.
systems, loads, rounds, warmup, seconds = {
    "hollow": ({"now": NOW, "0.3.0": OLD, "hollow": f"{new}/bench hollow"}, ["--target=native --conns=32 --depth=32"], 5, 15, 4),
    "consul": (
        {"now": NOW, "now, two edges": f"{NOW} --cores=2", "consul": None},
        [f"{CONSUL_READS} --read-mode=linearizable", f"{CONSUL_READS} --read-mode=local"], 4, 2, 2,
    ),
    "scaling": (
        {"one edge": f"{new}/quorate dev --cores=1", "two edges": f"{new}/quorate dev --cores=2"},
        [f"{LOCAL_READS} --depth=32", f"{LOCAL_READS} --depth=256"], 5, 1, 1,
    ),
    "leases": ({"now": NOW, "0.3.0": OLD}, ["--target=etcd --workload=k8s-leases --scale=full"], 2, 0, 40),
}[comparison]


def run(data, load, seconds):
    command = f"{new}/loadgen run --cluster={data}/cluster.json {load} --secs={seconds} --warmup=0 --json"
    return json.loads(subprocess.run(command.split(), stdout=subprocess.PIPE).stdout)


with ExitStack() as stack:
    clusters = []
    for number, (name, command) in enumerate(systems.items()):
        data = stack.enter_context(tempfile.TemporaryDirectory())
        if command:
            command += f" --data={data} --port-offset={14000 + 1000 * number}"
            process = stack.enter_context(subprocess.Popen(command.split(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
            stack.callback(process.terminate)
            while process.poll() is None and not os.path.exists(f"{data}/cluster.json"):
                time.sleep(0.1)
            time.sleep(2)
        else:
            stack.callback(subprocess.run, ["scripts/peers", "stop", name, "--data", data], stdout=sys.stderr)
            subprocess.run(["scripts/peers", "start", name, "--data", data, "--nodes", "3"], stdout=sys.stderr, check=True)
        clusters.append((name, data))
        if warmup:
            run(data, loads[0], warmup)
    for number in range(rounds):
        for load in loads:
            for name, data in clusters[:: -1 if number % 2 else 1]:
                time.sleep(seconds / 8)  # Lets the previous cluster finish its background work.
                result = run(data, load, seconds)
                keys = ["ops_per_s", "server_cpu_us_per_op", "client_cpu_us_per_op", "p50_us", "p99_us", "stolen_percent", "errors"]
                size = int(subprocess.run(["du", "-sB1000000", data], capture_output=True).stdout.split()[0])
                row = {"round": number, "load": load, "build": name, "directories_mb": size}
                print(json.dumps(row | {key: result[key] for key in keys}), flush=True)

#!/usr/bin/env python3
"""Compares the writes of several builds, and prints one JSON line for each run.

Usage: writes.py LOADGEN ROUNDS "LOADGEN FLAGS" NAME=QUORATE...

Each build runs a new cluster of three nodes. The clusters take turns under two seconds of load.
"""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack

loadgen, rounds, load, *builds = sys.argv[1:]

with ExitStack() as stack:
    clusters = []
    for number, (name, program) in enumerate(build.split("=") for build in builds):
        data = stack.enter_context(tempfile.TemporaryDirectory())
        command = [program, "dev", "--nodes=3", f"--data={data}", f"--port-offset={11000 + 1000 * number}"]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
        stack.callback(process.terminate)
        next(line for line in process.stdout if line.startswith(b"ready"))
        clusters.append((name, data))
    for number in range(int(rounds)):
        for name, data in clusters[:: -1 if number % 2 else 1]:
            time.sleep(0.7)  # Lets the previous cluster finish its background work.
            command = [loadgen, "run", "--target=native", f"--cluster={data}/cluster.json", "--spread=leader", "--secs=2", "--warmup=0"]
            result = json.loads(subprocess.run([*command, *load.split(), "--json"], capture_output=True).stdout)
            keys = ["ops_per_s", "server_cpu_us_per_op", "p50_us", "p99_us", "flushes_per_s", "stolen_percent", "errors"]
            print(json.dumps({"round": number, "load": load, "build": name} | {key: result[key] for key in keys}), flush=True)

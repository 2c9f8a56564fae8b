#!/usr/bin/env python3
"""Compares builds on a state that is larger than the memory, and prints one JSON line for each run.

Usage: page_reads.py LOADGEN ROUNDS NAME=QUORATE...

The first build creates the keys. Each build then runs one node with the layout for four cores.
The nodes take turns under one second of load.
"""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

loadgen, rounds, *builds = sys.argv[1:]
READS = "--reads=100 --read-mode=local"
LOADS = {"lone read": f"{READS} --conns=1 --depth=1", "reads": f"{READS} --conns=8 --depth=8", "writes": "--reads=0 --conns=8 --depth=32"}


def run(data, flags):
    command = [loadgen, "run", "--target=native", f"--cluster={data}/cluster.json", "--keys=300000", "--value-size=1000"]
    return json.loads(subprocess.run([*command, *flags.split(), "--secs=1", "--warmup=0", "--json"], capture_output=True).stdout)


@contextmanager
def serve(program, data, number):
    command = [program, "dev", "--nodes=1", "--cores=4", "--memory=160M", f"--data={data}", f"--port-offset={11000 + 1000 * number}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            yield next(line for line in process.stdout if line.startswith(b"ready"))
        finally:
            process.terminate()


def thread_us(data, name):
    tasks = Path(f"/proc/{json.load(open(f'{data}/cluster.json'))['nodes'][0]['pid']}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks if (task / "comm").read_text().strip() == name) / 1000


with ExitStack() as stack:
    nodes = []
    for number, (name, program) in enumerate(build.split("=") for build in builds):
        data = stack.enter_context(tempfile.TemporaryDirectory())
        with serve(builds[0].split("=")[1], data, number):
            run(data, LOADS["reads"])  # Creates the keys.
        stack.enter_context(serve(program, data, number))
        nodes.append((name, data))
    for load, flags in LOADS.items():
        for number in range(int(rounds)):
            for name, data in nodes[:: -1 if number % 2 else 1]:
                time.sleep(0.3)  # Lets the previous node finish its checkpoint.
                before, result = thread_us(data, "apply"), run(data, f"{flags} --no-preload --seed={1000 * number + len(load)}")
                figures = {key: result[key] for key in ["ops_per_s", "server_cpu_us_per_op", "p50_us", "p99_us", "errors"]}
                figures["apply_us_per_op"] = round((thread_us(data, "apply") - before) / result["ops_per_s"], 3)
                print(json.dumps({"round": number, "load": load, "build": name, **figures}), flush=True)

#!/usr/bin/env python3
"""Runs one comparison, and prints a JSON line for each run.

Usage, in the repository's root: measure.py COMPARISON BIN ROUNDS SECONDS

If $RIVALS is set, it names a command that measures other systems. It gets the seconds, and prints one JSON line for each run.
"""

import base64
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

sys.dont_write_bytecode = True
BIN, ROUNDS, SECONDS = sys.argv[2], range(1, int(sys.argv[3]) + 1), int(sys.argv[4])
KEPT = "ops_per_s p50_us p99_us p999_us max_us max_gap_ms server_cpu_us_per_op stolen_percent errors tail".split()
TOKEN = os.environ["QUORATE_ADMIN_TOKEN"] = os.urandom(16).hex()
LONE = "--conns=1 --depth=1"


def emit(**row):
    print(json.dumps(row), flush=True)


def open_loop(rate):
    return f"--rate={rate} --tick-us=1000"


def ask(address, path, body=None):
    request = urllib.request.Request(f"http://{address}{path}", body if body is None else json.dumps(body).encode())
    return json.load(urllib.request.urlopen(request, timeout=120))


def disk_stats():
    device = os.stat(tempfile.gettempdir()).st_dev
    return list(map(int, Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()))


def longest_disk_stall_ms(seconds):
    """The longest time in which the block device had requests and completed no write, in steps of 20 ms."""
    end, stats, stall, longest = time.monotonic() + seconds, disk_stats(), 0, 0
    while time.monotonic() < end:
        time.sleep(0.02)
        write_count, stats = stats[4], disk_stats()
        stall = stall + 20 if stats[4] == write_count and stats[8] else 0
        longest = max(longest, stall)
    return longest


class Cluster:
    def __init__(self, data, system):
        self.file, self.system = f"{data}/cluster.json", system
        self.nodes = json.load(open(self.file))["nodes"]

    def statuses(self):
        return [ask(node["admin"], "/status") for node in self.nodes if self.system == "quorate"]

    def leader(self):
        return self.nodes[self.statuses()[0]["leader"] - 1]

    def checkpoint(self):
        if self.system == "quorate":
            self.checkpoint_index = ask(self.leader()["admin"], f"/snapshot?token={TOKEN}", {"now": True})["index"]

    def settle(self):
        self.checkpoint()
        while any(status["snapshot"] < self.checkpoint_index for status in self.statuses()):
            time.sleep(0.2)

    def fill(self, keys, value_size):
        self.run(f"--prefix=bulk/ --keys={keys} --value-size={value_size} --conns=16 --depth=128", 1)
        self.settle()

    def timed_request(self, path, body):
        start_time = time.monotonic()
        response = ask(self.leader()["etcd"], path, body)
        return round(time.monotonic() - start_time, 3), response

    def run(self, load, seconds=SECONDS, action=None, prefix=""):
        """Runs a load, and calls `action` two seconds after its start."""
        servers = f"--servers={self.nodes[0]['native']}" if self.system == "hollow" else f"--cluster={self.file}"
        if "--target" not in load:
            load += " --target=native" + " --spread=leader" * (self.system == "quorate")
        command = f"{prefix} {BIN}/loadgen run {servers} {load} --secs={seconds} --warmup=0 --json"
        before, row = self.statuses(), {}
        with subprocess.Popen(command.split(), stdout=subprocess.PIPE) as client, ThreadPoolExecutor() as pool:
            stall = pool.submit(longest_disk_stall_ms, seconds)
            if action:
                time.sleep(2)
                row = action() or {}
            result = json.loads(client.stdout.read())
        row["disk_stall_ms"] = stall.result()
        row["nodes_with_checkpoint"] = sum(old["snapshot"] != new["snapshot"] for old, new in zip(before, self.statuses()))
        return {"system": self.system} | {key: result.get(key) for key in KEPT} | row | {"series": result.get("series")}


@contextmanager
def start(system, flags="", nodes=3, prefix=""):
    with tempfile.TemporaryDirectory() as data:
        program = "bench hollow" if system == "hollow" else f"quorate dev --nodes={nodes}"
        command = f"{prefix} {BIN}/{program} --data={data} --port-offset=14000 {flags}"
        with subprocess.Popen(command.split(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
            try:
                while process.poll() is None and not os.path.exists(f"{data}/cluster.json"):
                    time.sleep(0.1)
                time.sleep(0.5)
                yield Cluster(data, system)
            finally:
                process.terminate()
    # Deleting the data keeps the disk busy for a moment.
    os.sync()
    time.sleep(1)


@contextmanager
def start_etcd():
    with tempfile.TemporaryDirectory() as data:
        subprocess.run(f"scripts/peers start etcd --data {data} --nodes 3".split(), stdout=subprocess.DEVNULL, check=True)
        try:
            yield Cluster(data, "etcd")
        finally:
            subprocess.run(f"scripts/peers stop etcd --data {data}".split(), stdout=subprocess.DEVNULL)


def writes(rates=(10_000, 50_000)):
    with start("quorate") as cluster:
        highest = cluster.run("", 15)
    emit(load="closed", **highest)
    half = open_loop(int(highest["ops_per_s"] / 2))
    for number in ROUNDS:
        for system in ["quorate", "hollow"]:
            with start(system) as cluster:
                for name, load in ({str(rate): open_loop(rate) for rate in rates} | {"half": half}).items():
                    emit(round=number, load=name, **cluster.run(load, action=cluster.checkpoint))
        with start("quorate") as cluster:
            emit(round=number, load="half-new", **cluster.run(half, action=cluster.checkpoint))
        if rivals := os.environ.get("RIVALS"):
            for line in subprocess.check_output([rivals, str(SECONDS)]).splitlines():
                emit(round=number, **json.loads(line))


def high_rates():
    writes([50_000])


def run_rival(system, rate):
    with tempfile.TemporaryDirectory() as out:
        Path(out, "suite.toml").write_text(Path("loadgen/suites/rivals.toml").read_text().replace("--rate 10000", f"--rate {rate}"))
        command = f"{BIN}/loadgen suite {out}/suite.toml --results={out}/results --systems={system} --workloads=open-10k --max-rounds=1"
        subprocess.run([*command.split(), "--", f"--secs={SECONDS}"], stdout=subprocess.DEVNULL)
        result = json.loads(next(Path(out).rglob("result.json")).read_text())
    os.sync()
    return {"system": system} | {key: result.get(key) for key in KEPT}


def rotated(rate=10_000):
    """Each round begins with another system. The rivals get a warm-up, and the other clusters are new."""
    systems = ["quorate", "hollow", "dragonboat", "aeron"]
    for number in ROUNDS:
        for system in systems:
            if system in ["dragonboat", "aeron"]:
                row = run_rival(system, rate)
            else:
                with start(system) as cluster:
                    row = cluster.run(open_loop(rate) + " --realtime" + " --explain" * (system == "quorate"), action=cluster.checkpoint)
            emit(round=number, load=str(rate), **row)
        systems.append(systems.pop(0))


def rotated_high():
    rotated(50_000)


def optimised():
    """Lone writes on a new cluster."""
    for number in ROUNDS:
        for system in ["quorate", "hollow"]:
            with start(system) as cluster:
                emit(round=number, load="lone", **cluster.run(LONE, action=cluster.checkpoint))
        for line in subprocess.check_output([os.environ["RIVALS"], str(SECONDS)]).splitlines():
            emit(round=number, **json.loads(line))


def gap():
    """Splits the time of a lone write into the disk's and the CPU's. Writes a profile of each system to standard error."""
    def profile():
        pids = ",".join(str(node["pid"]) for node in cluster.nodes)
        subprocess.run(f"""echo {system}; perf record -q -e cpu-clock -o perf -p {pids} -- sleep 3
            for key in dso sym; do perf report -q -i perf --stdio --sort $key --percent-limit 0.7; done""",
                       shell=True, stdout=sys.stderr, cwd=Path(cluster.file).parent)

    for number in ROUNDS:
        for name, system, flags in [("lone", "quorate", ""), ("small log", "quorate", "--disk=600M"), ("lone", "hollow", "")]:
            with start(system, flags) as cluster:
                before, row, after = disk_stats(), cluster.run(LONE), disk_stats()
                writes, _, sectors, write_ms = (new - old for old, new in zip(before[4:8], after[4:8]))
                ops = row["ops_per_s"] * SECONDS
                emit(round=number, load=name, disk_write_us=1000 * write_ms / writes, disk_writes_per_op=writes / ops,
                     disk_kib_per_op=sectors / 2 / ops, **row)
                if number == 1 and not flags:
                    cluster.run(LONE, 6, profile)


def directory():
    """The largest directory of three nodes with 10,000 keys under full load."""
    def watch():
        sizes, end = [], time.monotonic() + SECONDS - 2
        while time.monotonic() < end:
            command = ["du", "-sB1000000", *Path(cluster.file).parent.glob("node-?")]
            sizes += map(int, subprocess.run(command, capture_output=True).stdout.split()[::2])
            time.sleep(0.5)
        return {"directory_mb": max(sizes)}

    with start("quorate") as cluster:
        emit(round=1, load="closed", **cluster.run("", action=watch))


def lone():
    """$EARLIER_BIN has a build without early checkpoints."""
    global BIN
    builds = [("now", "quorate", BIN), ("earlier", "quorate", os.environ["EARLIER_BIN"]), ("now", "hollow", BIN)]
    for number in ROUNDS:
        for name, system, BIN in builds:
            with start(system) as cluster:
                emit(round=number, load=name, **cluster.run(LONE))


def causes():
    for number in ROUNDS:
        for paced in ["false", "true"]:
            with start("quorate", f"-- --pace-background-io={paced}") as cluster:
                emit(round=number, load=f"paced={paced}", **cluster.run(open_loop(10_000) + " --explain", action=cluster.checkpoint))


def polling():
    for number in ROUNDS:
        for flag in ["--busy-poll-us=0", "--busy-poll-us=200"]:
            with start("quorate", f"-- {flag}", nodes=1, prefix="taskset -c 0") as cluster:
                emit(round=number, load=flag, **cluster.run(f"{LONE} --reads=100 --read-mode=local {flag}", prefix="taskset -c 1"))


def deletion():
    def delete():
        key, end = (base64.b64encode(text).decode() for text in [b"bulk/", b"bulk0"])
        seconds, response = cluster.timed_request("/v3/kv/deleterange", {"key": key, "range_end": end})
        cluster.timed_request("/v3/kv/compaction", {"revision": response["header"]["revision"]})
        return {"request_s": seconds, "deleted": int(response["deleted"])}

    for number in ROUNDS:
        with start("quorate") as cluster:
            cluster.fill(1_500_000, 100)
            emit(round=number, load="delete", **cluster.run(open_loop(1000) + " --explain", action=delete))
        with start("hollow") as cluster:
            emit(round=number, load="delete", **cluster.run(open_loop(1000)))


def hashes():
    def hash_repeatedly():
        durations = []
        while sum(durations) < SECONDS - 2:
            durations.append(cluster.timed_request("/v3/maintenance/hashkv", {})[0])
        return {"request_s": max(durations)}

    with start("quorate", "--memory=256M", nodes=1) as cluster:
        cluster.fill(1_000_000, 1000)
        for number in ROUNDS:
            for name, action in [("alone", None), ("hash", hash_repeatedly)]:
                emit(round=number, load=name, **cluster.run(open_loop(1000), action=action))


def checkpoints():
    """Writes to all keys cause large checkpoints. Writes to few keys cause none, if the disk has 70 GB free."""
    load = open_loop(10_000) + " --prefix=bulk/ --no-preload --conns=1 --depth=1024"
    with start("quorate") as cluster:
        cluster.fill(4_400_000, 1024)
        for number in ROUNDS:
            emit(round=number, load="checkpoints", **cluster.run(f"{load} --keys=4400000", action=cluster.checkpoint))
            cluster.settle()
            emit(round=number, load="none", **cluster.run(f"{load} --keys=10000"))


def renewals():
    for number in ROUNDS:
        for system in [start("quorate"), start_etcd()]:
            with system as cluster:
                emit(round=number, load="renew", **cluster.run("--target=etcd --workload=lease-renew --clients=10000"))


def starts():
    """Kills one node with 0.1 GB right after a full load, empties its page cache, and waits for a read and a write."""
    sys.path.append("scripts/benches")
    import state_systems

    with ExitStack() as stack:
        args, clusters = SimpleNamespace(bin=BIN, port_offset=14000, disk=None), []
        for system in ["quorate-1", "zookeeper", "etcd"]:
            clusters.append(state_systems.Cluster(system, 100_000, args, Path(stack.enter_context(tempfile.TemporaryDirectory()))))
            stack.callback(clusters[-1].close)
            clusters[-1].start()
        for number in ROUNDS:
            for cluster in clusters:
                load = f"{BIN}/loadgen run --target={cluster.target} --cluster={cluster.listing()} --keys=100000 --value-size=1000"
                load += f" --conns=16 --warmup=0 --secs={SECONDS} --json" + " --no-preload" * (number > 1)
                result = json.loads(subprocess.run(load.split(), stdout=subprocess.PIPE).stdout)
                cluster.nodes[0].end(signal.SIGKILL)
                ready = round(cluster.restart(cluster.nodes[0]), 3)
                emit(round=number, load="kill", system=cluster.system, ready_s=ready, **{key: result.get(key) for key in KEPT})


globals()[sys.argv[1]]()

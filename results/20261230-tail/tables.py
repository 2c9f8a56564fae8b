#!/usr/bin/env python3
"""Writes tables.md from the raw files."""

import json
import re
from collections import Counter
from pathlib import Path
from statistics import median

HERE = Path(__file__).parent
FILES = {path.stem: list(map(json.loads, open(path))) for path in sorted(HERE.glob("*.jsonl"))}
RIVALS, P50, P999 = {"dragonboat-merged", "aeron-yield", "dragonboat", "aeron"}, "p50_us", "p999_us"


def figure(file, key, load, system="quorate", summary=median):
    return summary(row[key] for row in FILES[file] if (row["load"], row["system"]) == (load, system))


def against_rivals(what, key, load, wanted, file="writes"):
    """If the hollow cluster misses the target, 1.2 times its figure meets it."""
    rival = min(figure(file, key, load, system) for system in RIVALS & {row["system"] for row in FILES[file]})
    floor = figure(file, key, load, "hollow") / rival
    return what, wanted, figure(file, key, load) / rival, floor


def targets():
    for rate in [10_000, 50_000]:
        yield against_rivals(f"p99.9 at {rate:,} writes/s over the better rival's", P999, str(rate), 0.5)
    yield against_rivals("the same at 10,000 writes/s in a rotating order", P999, "10000", 0.5, "rotated-unpaused")
    yield against_rivals("the same with pauses in checkpoints", P999, "10000", 0.5, "rotated")
    for load, age in [("half-new", "new"), ("half", "warm")]:
        ratio = figure("writes", P999, load) / figure("writes", P999, "half", "hollow")
        yield f"p99.9 at half of the highest rate over the hollow cluster's, {age}", 2, ratio
    yield against_rivals("lone write p50 over the better rival's", P50, "lone", 0.6, "writes-earlier")
    yield "lone write p50 over the hollow cluster's", 1.1, figure("writes-earlier", P50, "lone") / figure("writes-earlier", P50, "lone", "hollow")
    yield "the same with early checkpoints", 1.1, figure("lone", P50, "now") / figure("lone", P50, "now", "hollow")
    ours, hollow, aeron = (figure("optimised", P50, "lone", system) for system in ["quorate", "hollow", "aeron-yield"])
    yield "the same in the optimised build, with early recycling", 1.1, ours / hollow
    yield "that build's lone write p50 over Aeron Cluster's", 0.6, ours / aeron, hollow / aeron
    yield "slowest HashKV of 1 GB, s", 10, figure("hashes", "request_s", "hash", summary=max)
    yield "p99.9 beside HashKV over that without", 2, figure("hashes", P999, "hash") / figure("hashes", P999, "alone")
    before, now = (figure("throughput", "ops_per_s", "closed", commit) for commit in ["c090834c", "57cd4bae"])
    yield "writes/s before this work over those after it", 1.03, before / now
    yield "largest directory with a state of 1 MB under full load, MB", 1500, figure("directory", "directory_mb", "closed")
    polled, asleep = (figure("polling", P50, f"--busy-poll-us={time}") for time in [200, 0])
    yield "lone local read p50 with busy polling over that without", 0.7, polled / asleep
    yield "slowest write of all rounds while 1.5 M keys are deleted, ms", 50, figure("deletion", "max_us", "delete", summary=max) / 1000
    stalls = re.findall(r"^ +([\d.]+) ", (HERE / "cost-search.txt").read_text(), re.M)
    yield "longest stall that the cost search finds on a million keys, ms", 300, max(map(float, stalls))
    for file, what in [("checkpoints-unpaused", "p99.9 beside checkpoints of 4.4 GB over that without"), ("checkpoints", "the same with pauses")]:
        yield what, 2, figure(file, P999, "checkpoints") / figure(file, P999, "none")
    yield "lease renewal p50 over etcd's", 2, figure("renewals", P50, "renew") / figure("renewals", P50, "renew", "etcd")
    ours, *others = (figure("starts", "ready_s", "kill", system) for system in ["quorate-1", "zookeeper", "etcd"])
    yield "time until ready after a kill, over the better of ZooKeeper and etcd", 1, ours / min(others)
    runs = [row["series"] for row in FILES["rotated"] if (row["load"], row["system"]) == ("10000", "quorate")]
    first, later = (median(second["p99_us"] for run in runs for second in run[part]) for part in [slice(10), slice(10, 30)])
    yield "p99 of a typical second at 10,000 writes/s, in the first ten over later", None, first / later


def repeated_targets():
    for load, floor, wanted in [("50000", "50000", 1.2), ("half-new", "half", 2), ("half", "half", 2)]:
        yield f"p99.9 over the hollow cluster's: {load}", wanted, figure("writes-xeon", P999, load) / figure("writes-xeon", P999, floor, "hollow")
    yield "slowest HashKV of 1 GB, s", 10, figure("hashes-xeon", "request_s", "hash", summary=max)
    yield "p99.9 beside HashKV over that without", 2, figure("hashes-xeon", P999, "hash") / figure("hashes-xeon", P999, "alone")
    before, now = (figure("throughput-xeon", "ops_per_s", "closed", commit) for commit in ["c090834c", "3e5d6ca7"])
    yield "writes/s before this work over those after it", 1.03, before / now
    yield "slowest write of all rounds while 1.5 M keys are deleted, ms", 50, figure("deletion-xeon", "max_us", "delete", summary=max) / 1000
    ours, *others = (figure("starts-xeon", "ready_s", "kill", system) for system in ["quorate-1", "zookeeper", "etcd"])
    yield "time until ready after a kill, over the better of ZooKeeper and etcd", 1, ours / min(others)


def final_targets():
    yield against_rivals("p99.9 at 50,000 writes/s over the better rival's", P999, "50000", 0.5, "rotated-final")
    yield "slowest HashKV of 1 GB, s", 10, figure("hashes-final", "request_s", "hash", summary=max)
    yield "p99.9 beside HashKV over that without", 2, figure("hashes-final", P999, "hash") / figure("hashes-final", P999, "alone")
    slowest = (figure("deletion-final", "max_us", "delete", system, max) / 1000 for system in ["quorate", "hollow"])
    yield "slowest write of all rounds while 1.5 M keys are deleted, ms", 50, *slowest
    ours, *others = (figure("starts-final", "ready_s", "kill", system) for system in ["quorate-1", "zookeeper", "etcd"])
    yield "time until ready after a kill, over the better of ZooKeeper and etcd", 1, ours / min(others)
    ours, *others = (figure("starts-one-read", "ready_s", "kill", system) for system in ["quorate-1", "zookeeper", "etcd"])
    yield "the same, with a log that is read only once", 1, ours / min(others)


def table(title, columns, rows):
    cell = lambda value: "" if value is None else f"{value:,.{2 * (value < 100)}f}" if isinstance(value, float) else str(value)
    lines = [columns, ["---"] * len(columns), *rows]
    return f"\n## {title}\n\n" + "".join(f"| {' | '.join(map(cell, line))} |\n" for line in lines)


def verdict(what, wanted, value, floor=None):
    by_floor = floor and floor > wanted and value <= 1.2 * floor
    return what, wanted, value, floor, wanted and ("met" if value <= wanted else "met by the floor" if by_floor else "**missed**")


text = "# Tables\n\n[tables.py](tables.py) writes this page, and [the README](README.md) explains it.\n"
for title, rows in [("Targets", targets()), ("Targets with a later release build on the Xeon", repeated_targets()),
                    ("Its missed targets, measured again", final_targets())]:
    text += table(title, ["what", "at most", "measured", "hollow cluster", "result"], [verdict(*target) for target in rows])
for file, load in sorted({(file, row["load"]) for file in ["causes", "rotated-unpaused", "rotated", "rotated-final"] for row in FILES[file]}):
    causes, counts = [cause for row in FILES[file] if row["load"] == load for cause in row["tail"] or []], Counter()
    for cause in causes:
        counts[cause["cause"]] += cause["above_p99"]
    slowest = lambda name: max(cause["max_us"] for cause in causes if cause["cause"] == name) / 1000
    rows = [(name, 100 * count / counts.total(), slowest(name)) for name, count in counts.most_common()]
    text += table(f"Writes above the p99: {file}, {load}", ["cause", "share, %", "slowest, ms"], rows)
for name, rows in FILES.items():
    columns = "load system round ops_per_s p50_us p99_us p999_us stolen_percent errors disk_stall_ms nodes_with_checkpoint request_s ready_s disk_write_us disk_kib_per_op"
    columns = [column for column in columns.split() if any(column in row for row in rows)]
    rows = sorted(rows, key=lambda row: (row["load"], row["system"]))
    text += table(f"Every round: {name}", columns, [[row.get(column) for column in columns] for row in rows])
(HERE / "tables.md").write_text(text)

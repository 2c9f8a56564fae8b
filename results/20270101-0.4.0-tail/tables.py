#!/usr/bin/env python3
"""Writes README.md from the raw files."""

import json
from pathlib import Path
from statistics import median

HERE = Path(__file__).parent
FILES = {path.stem: list(map(json.loads, open(path))) for path in sorted(HERE.glob("*.jsonl"))}
COLUMNS = "load system round ops_per_s p50_us p99_us p999_us max_us stolen_percent errors disk_stall_ms request_s ready_s".split()


def figure(rows, key, load, system="quorate", summary=median):
    return summary(row[key] for row in rows if (row["load"], row["system"]) == (load, system))


def ratio(key, load, over_load=None, over=("quorate",), system="quorate"):
    return lambda rows: figure(rows, key, load, system) / min(figure(rows, key, over_load or load, other) for other in over)


TARGETS = [
    ("rotated", "p99.9 at 10,000 writes/s over the better rival's", 0.5, ratio("p999_us", "10000", over=["aeron", "dragonboat"])),
    ("rotated_high", "the same at 50,000 writes/s", 0.5, ratio("p999_us", "50000", over=["aeron", "dragonboat"])),
    ("high_rates", "p99.9 at half of the highest rate over the hollow cluster's", 2, ratio("p999_us", "half", over=["hollow"])),
    ("high_rates", "the same in a new cluster", 2, ratio("p999_us", "half-new", "half", ["hollow"])),
    ("checkpoints", "p99.9 beside checkpoints of 4.4 GB over that without", 2, ratio("p999_us", "checkpoints", "none")),
    ("deletion", "slowest write while 1.5 M keys are deleted, ms", 50, lambda rows: figure(rows, "max_us", "delete", summary=max) / 1000),
    ("hashes", "slowest HashKV of 1 GB, s", 10, lambda rows: figure(rows, "request_s", "hash", summary=max)),
    ("hashes", "p99.9 beside HashKV over that without", 2, ratio("p999_us", "hash", "alone")),
    ("polling", "lone local read p50 with busy polling over that without", 0.7, ratio("p50_us", "--busy-poll-us=200", "--busy-poll-us=0")),
    ("starts", "time until ready after a kill, over the better of ZooKeeper and etcd", 1,
     ratio("ready_s", "kill", over=["zookeeper", "etcd"], system="quorate-1")),
    ("directory", "largest directory with a state of 1 MB under full load, MB", 1500, lambda rows: figure(rows, "directory_mb", "closed")),
]


def verdict(file, what, wanted, measure):
    if file not in FILES:
        return what, wanted, None, "not measured"
    value = measure(FILES[file])
    return what, wanted, value, "reached" if value <= wanted else "**missed**"


def table(title, columns, rows):
    cell = lambda value: "" if value is None else f"{value:,.{2 * (value < 100)}f}" if isinstance(value, float) else str(value)
    return f"\n## {title}\n\n" + "".join(f"| {' | '.join(map(cell, row))} |\n" for row in [columns, ["---"] * len(columns), *rows])


text = """# The tail of 0.4.0

This repeats [the study of the tail](../20261230-tail/README.md). All processes shared two virtual cores and one disk ([env.json](env.json)).
[commands.sh](commands.sh) made the raw files, and [tables.py](tables.py) writes this page.
[Another page](../20270101-0.4.0-profiles/reasons.md) explains the missed targets.
"""
text += table("Targets", ["what", "at most", "measured", "result"], [verdict(*target) for target in TARGETS])
for name, rows in FILES.items():
    columns = [column for column in COLUMNS if any(column in row for row in rows)]
    rows = sorted(rows, key=lambda row: (row["load"], row["system"]))
    text += table(f"Every round: {name}", columns, [[row.get(column) for column in columns] for row in rows])
(HERE / "README.md").write_text(text)

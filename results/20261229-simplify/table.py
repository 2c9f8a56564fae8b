#!/usr/bin/env python3
"""Prints the tables of README.md from interleave.jsonl and names/*.tsv."""

import json
import random
from pathlib import Path
from statistics import geometric_mean

HERE = Path(__file__).parent
runs = [json.loads(line) for line in (HERE / "interleave.jsonl").read_text().splitlines()]
protocols = list(dict.fromkeys(run["protocol"] for run in runs))
rounds = sorted({run["round"] for run in runs})
random.seed(1)


def cpu_us(build, selected_protocols, number):
    selected = [run for run in runs if (run["build"], run["round"]) == (build, number) and run["protocol"] in selected_protocols]
    return geometric_mean(run["server_cpu_us_per_op"] for run in selected)


print("| protocol | before | after | ratio | 95 % interval |\n|---|--:|--:|--:|--:|")
for name, selected_protocols in [*((protocol, [protocol]) for protocol in protocols), ("all", protocols)]:
    before, after = ([cpu_us(build, selected_protocols, number) for number in rounds] for build in ["before", "after"])
    ratios = [new / old for old, new in zip(before, after)]
    resampled = sorted(geometric_mean(random.choices(ratios, k=len(ratios))) for _ in range(10_000))
    cells = [f"{geometric_mean(times):.2f}" for times in [before, after]] + [f"{geometric_mean(ratios):.3f}"]
    print(f"| {name} | {' | '.join(cells)} | {resampled[250]:.3f} to {resampled[9750]:.3f} |")

print("\n| commit | identifiers | comments |\n|---|--:|--:|")
for commit in ["914df7c6", "11bb4de8", "2dca4375", "0b428dfd"]:
    rows = [line.split("\t") for line in (HERE / f"names/{commit}.tsv").read_text().splitlines()]
    counts = [sum(row[0] == kind and row[2] == "pass" for row in rows) for kind in ["identifier", "comment"]]
    print(f"| [{commit}](names/{commit}.tsv) | {counts[0]} | {counts[1]} |")

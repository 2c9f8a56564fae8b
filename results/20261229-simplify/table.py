#!/usr/bin/env python3
"""Prints the table of README.md from interleave.jsonl."""

import json
from pathlib import Path
from statistics import median

runs = [json.loads(line) for line in Path(__file__).with_name("interleave.jsonl").read_text().splitlines()]
print("| protocol | before | after | ratio |\n|---|--:|--:|--:|")
for target in dict.fromkeys(run["target"] for run in runs):
    before, after = (
        [run["server_cpu_us_per_op"] for run in runs if (run["target"], run["build"]) == (target, build)] for build in ["before", "after"]
    )
    cells = [f"{median(times):.2f} ({min(times):.2f} to {max(times):.2f})" for times in [before, after]]
    print(f"| {target} | {cells[0]} | {cells[1]} | {median(after) / median(before):.2f} |")

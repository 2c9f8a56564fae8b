#!/usr/bin/env python3
"""Prints the table for views.jsonl, or for the output of compare.py. Usage: table.py FILE"""

import json
import sys
from statistics import median

runs = [json.loads(line) for line in open(sys.argv[1])]
if "busy_percent" in runs[0]:
    print("| keys | the writer is busy | cost of a put beside reads | reads served from a view |\n|--:|--:|--:|--:|")
    for case in sorted({(run["keys"], run["busy_percent"]) for run in runs}):
        group = [run for run in runs if (run["keys"], run["busy_percent"]) == case]
        cost = median(run["put_beside_reads_ns"] / run["put_alone_ns"] for run in group)
        print(f"| {case[0]:,} | {case[1]} % | {cost:.2f} | {100 * median(run['served_from_view'] for run in group):.0f} % |")
    sys.exit()

assert not any(run["errors"] for run in runs)
print("| load | ops/s before | after | CPU us before | after | CPU ratio (range of the rounds) | reads that reach apply |")
print("|---|--:|--:|--:|--:|--:|--:|")
for load in dict.fromkeys(run["load"] for run in runs):
    before, after = ([run for run in runs if (run["load"], run["build"]) == (load, build)] for build in ["before", "after"])
    cells = [f"{median(run['ops_per_s'] for run in group):,.0f}" for group in (before, after)]
    cells += [f"{median(run['server_cpu_us_per_op'] for run in group):.2f}" for group in (before, after)]
    cpu = lambda group, number: sum(run["server_cpu_us_per_op"] for run in group if run["round"] == number)
    ratios = [cpu(after, number) / cpu(before, number) for number in {run["round"] for run in after}]
    cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    reads, from_view = (sum(run[key] for run in after) for key in ["reads", "from_view"])
    cells.append("" if load == "writes" else f"{100 - 100 * from_view / reads:.1f} %")
    note = " (limited by loadgen in some runs)" if any(run["client_bound"] for run in before + after) else ""
    print(f"| {load}{note} | {' | '.join(cells)} |")

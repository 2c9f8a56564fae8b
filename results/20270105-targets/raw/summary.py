#!/usr/bin/env python3
"""Prints summary.md from the raw files in this folder."""
import json, re, statistics
from pathlib import Path

HERE = Path(__file__).parent
LIGHT, HEAVY = "1000 --poisson", "10000 --poisson"


def column(file, field, **wanted):
    rows = map(json.loads, (HERE / file).read_text().splitlines())
    return [row[field] for row in rows if wanted.items() <= row.items()]


def ratios(values, bases):
    return [value / base for value, base in zip(values, bases, strict=True)]


def print_row(what, wanted, values, digits=2):
    median, least, most = (f"{pick(values):,.{digits}f}" for pick in (statistics.median, min, max))
    print(f"| {what} | {wanted} | {median} ({least} to {most}) | {len(values)} |")


def print_model_disk(file, build, name):
    hollow = column(file, "p50_us", system="hollow")
    old = column(file, "p50_us", system="quorate", build="0.4.0")
    light, heavy = (column(file, "p50_us", build=build, load=load) for load in (LIGHT, HEAVY))
    requests = [count / 3 for count in column(file, "ios", build=build, load=HEAVY)]

    print_row(f"{name}: p50 at 1,000 writes/s over the hollow cluster's", "1.1", ratios(light, hollow), 3)
    print_row(f"{name}: p50 at 10,000 writes/s over that of 0.4.0", "0.78", ratios(heavy, old))
    print_row(f"{name}: IOPS of a node at 10,000 writes/s", "2,700", requests, 0)


print("# Figures from the raw files\n\n`summary.py` prints this page. [The overview](../README.md) describes the experiments.\n")
print("| figure | at most | median (least to greatest) | rounds |\n|---|--:|--:|--:|")

long_rounds = re.findall(r"ms: \d+ (\d+) \d+$", (HERE / "rounds.txt").read_text(), re.M)
print_row("rounds of the event loops above 2 ms of CPU time in 5 s", "0", list(map(int, long_rounds)), 0)

print_model_disk("model-disk.jsonl", "de5bd089", "model disk")
for design in "150-900", "100-600", "50-400":
    print_model_disk("model-disk-intervals.jsonl", design, f"design `{design}`")

new, old = (column("start.jsonl", "ready_s", program=name) for name in ("de5bd089", "0.4.0"))
print_row("reads of a start", "10,000", column("start.jsonl", "reads", program="de5bd089"), 0)
print_row("time of a start over that of 0.4.0", "0.4", ratios(new, old))
print_row("start, s", "", new)
print_row("start with small pages, s", "", column("start-causes.jsonl", "ready_s", program="de5bd089, small pages"))
# The first of these starts follows no other.
print_row("start right after a kill, s", "", column("start-causes.jsonl", "ready_s", pause_s=0)[1:])

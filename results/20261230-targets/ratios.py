#!/usr/bin/env python3
"""Prints the first table of the README from the raw files."""

import json
from pathlib import Path
from statistics import median

RATE, CPU = "ops_per_s", "server_cpu_us_per_op"


def ratio(file, key, first, second, load=""):
    rows = [row for row in map(json.loads, open(Path(__file__).with_name(f"{file}.jsonl"))) if row.get("load", "").endswith(load)]
    first, second = (median(row[key] for row in rows if name in (row.get("build"), row.get("system"))) for name in (first, second))
    return first / second


print("| what | wanted | measured | result |\n|---|--:|--:|---|")
for what, bound, wanted, value in [
    ("durable writes/s over the better rival", ">=", 2, min(ratio("rivals", RATE, "quorate", name) for name in ["dragonboat-merged", "aeron-yield"])),
    ("server CPU per write over 0.3.0's", "<=", 0.75, ratio("writes", CPU, "now", "0.3.0")),
    ("writes/s over those of 847a2202, before the last changes to storage", ">=", 0.97, ratio("writes", RATE, "now", "847a2202")),
    ("CPU efficiency against the hollow cluster", ">=", 0.65, ratio("hollow", CPU, "hollow", "now")),
    ("local reads on two cores over one (a model), 32 in flight per connection", ">=", 1.8, 2 * ratio("scaling", CPU, "one edge", "two edges", "=32")),
    ("the same with 256 in flight", ">=", 1.8, 2 * ratio("scaling", CPU, "one edge", "two edges", "=256")),
    ("renewals of a million Kubernetes leases over 0.3.0's", ">=", 1.3, ratio("leases", RATE, "now", "0.3.0")),
    ("the same for 847a2202, in another run", ">=", 1.3, ratio("leases-earlier", RATE, "847a2202", "0.3.0")),
    ("default Consul reads over Consul's", ">=", 6, ratio("consul", RATE, "now", "consul", "linearizable")),
    ("stale Consul reads over Consul's", ">=", 6, ratio("consul", RATE, "now", "consul", "local")),
    ("the same with two edges", ">=", 6, ratio("consul", RATE, "now, two edges", "consul", "local")),
]:
    is_met = value >= wanted if bound == ">=" else value <= wanted
    print(f"| {what} | {bound} {wanted} | {value:.3g} | {'met' if is_met else '**missed**'} |")

#!/usr/bin/env python3
"""Prints the medians of a raw file as a table. Usage: table.py FILE"""

import json
import sys
from statistics import median

groups = {}
for row in map(json.loads, open(sys.argv[1])):
    groups.setdefault((row.get("load", "1,024 in flight"), row.get("build") or row["system"]), []).append(row)
keys = [key for key in ["ops_per_s", "server_cpu_us_per_op", "apply_us_per_op", "p50_us", "p99_us"] if key in row]
print("| load | build | runs |", " | ".join(keys), "|\n|---|---|--:|" + "--:|" * len(keys))
for (load, build), rows in groups.items():
    print(f"| {load} | {build} | {len(rows)} |", " | ".join(f"{median(row[key] for row in rows):,.1f}" for key in keys), "|")

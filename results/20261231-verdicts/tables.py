#!/usr/bin/env python3
"""Writes the tables of README.md from the raw files."""

import json
from pathlib import Path
from statistics import median

HERE = Path(__file__).parent
rows = lambda name: list(map(json.loads, open(HERE / f"{name}.jsonl")))

text = (HERE / "README.md").read_text().split("## Tables")[0] + "## Tables\n\n"
text += "| A against B | comparisons | any figure changed | status: passed | cannot tell | regression | median rate, A over B |\n|---" + "|--:" * 6 + "|\n"
for name in ["same", "slower"]:
    changes = sum(any("better" in figure["verdict"] for figure in row["figures"]) for row in rows(name))
    statuses = " | ".join(str(sum(row["status"] == status for row in rows(name))) for status in [0, 7, 6])
    text += f"| {name} | {len(rows(name))} | {changes} | {statuses} | {median(row['figures'][0]['ratio'] for row in rows(name)):.3f} |\n"

text += "\nLatencies in ms: the median of the runs, and their range.\n\n| workers | runs | marked invalid | p50 | p90 | p99 | p99.9 |\n" + "|--:" * 7 + "|\n"
for count in [1, 3]:
    runs = [row for row in rows("workers") if row["workers"] == count]
    columns = [[run[f"p{rank}_us"] / 1000 for run in runs] for rank in [50, 90, 99, 999]]
    cells = " | ".join(f"{median(times):.2f} ({min(times):.2f} to {max(times):.2f})" for times in columns)
    text += f"| {count} | {len(runs)} | {sum(bool(run['invalid']) for run in runs)} | {cells} |\n"
(HERE / "README.md").write_text(text)

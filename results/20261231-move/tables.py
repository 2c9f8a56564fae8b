#!/usr/bin/env python3
"""Writes tables.md from the raw files beside it."""
import json
from pathlib import Path
from statistics import median

HERE = Path(__file__).parent
busy, cost = (json.loads((HERE / f"{name}.3.7.3.json").read_text()) for name in ["busy", "following-cost"])


def table(rows, columns):
    """Each cell has the median and the range of the rows of one kind."""
    lines = [["what", "runs", *columns], ["---"] * (len(columns) + 2)]
    number = lambda value: f"{value:,.{2 * (0 < value < 3 and value % 1 > 0)}f}"
    cell = lambda values: number(median(values)) + f" ({number(min(values))} to {number(max(values))})" * (min(values) < max(values))
    for what in dict.fromkeys(row["what"] for row in rows):
        group = [row for row in rows if row["what"] == what]
        lines.append([what, str(len(group)), *(cell([row[column] for row in group]) for column in columns)])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


alone, followed = (sum(row["writes_per_s"] for row in cost["loads"] if row["what"] == what) for what in ["alone", "followed"])
(HERE / "tables.md").write_text(f"""# Tables

[tables.py](tables.py) writes this page. Each cell has the median and the range.

## {busy["state_mb"]:,} MB at half of etcd's {busy["highest_per_s"]:,.0f} writes/s

{table(busy["periods"], ["took_ms", "writes_per_s", "pause_ms", "errors", "lag_ms", "lag_revisions"])}
`move check` said: {busy["check"].splitlines()[-2]}.

## What following costs

{table(cost["loads"], ["writes_per_s", "etcd_cores", "quorate_cores"])}
Over all rounds, etcd kept {followed / alone:.2f} of its rate.
""")

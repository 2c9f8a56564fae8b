"""Makes README.md and chart.svg of a folder of `scripts/bench state` from its raw files."""

import json
import math
from html import escape

import state_latency

NAMES = {"quorate-1": "1 node", "quorate-3": "3 nodes", "etcd": "etcd", "zookeeper": "ZooKeeper"}
# These colours and the grey are readable on white and on black.
COLOURS = {"quorate-1": "#2f81f7", "quorate-3": "#2da44e", "etcd": "#d9730d", "zookeeper": "#b660cd"}
GREY = "#7d8590"
# A build with a label has a dashed line.
DASHES = ["7 4", "2 4", "10 3 2 3"]
WIDTH, PANEL_WIDTH, PANEL_TOP, PANEL_HEIGHT = 880, 340, 40, 250

ABOUT = """\
The servers and the client share one machine: {machine} (`env.json`). Each row is one run.
`scripts/bench state --report-only` makes this page from the `*.cell.json` files.

- **State.** All keys exist before the first measurement. A value has 1,000 B: a counter and random letters, which are the same in
  every value. No system here compresses them. Each load overwrites keys that it chooses uniformly.
- **Full load** is 16 connections with 32 writes in flight on each. The pause is the longest time without an acknowledged write.
  Its length is `--secs` in the table of the runs. A short run may end before the first snapshot or the first cleaning of pages.
- **Fixed rate** follows the full load after 3 s. Writes start on a Poisson schedule, and their latency counts from that schedule.
  The client sends once per tick (`--tick-us`), and the latency includes the wait for it. A client that wakes for each write never
  lets the cores rest, and the host of a small virtual machine then stops both of them ten times a second.
- **Ready** is the time from the start of the process until the node has answered a linearizable read and a write of a random key.
  The node's files are not in the page cache. The kill comes after 5 s of full load, and the stop (SIGTERM) after 3 s at the fixed
  rate. Of three nodes, only the one that led before the kill is ended, and the probe asks that node.
- **Memory** is the greatest RSS of a node. For etcd it includes the mapped database. For ZooKeeper it depends on the heap's limit.
- **Disk** is the greatest size of a node's data directory under load. The peers run with their defaults: etcd does not compact its
  history, and ZooKeeper does not remove old snapshots and logs.
"""

BESIDE = """
## Latency beside checkpoints

The seconds at the fixed rate, split by whether any node wrote a checkpoint. With a large state, some node nearly always does. So
a second load (`calm`) writes at the same rate to only 10,000 of the keys, which makes no checkpoint due. It adds to the seconds
without. Its keys are in the CPU's caches, so the ratio errs on the high side.

"""

MARKS = {
    "b": "the server did not keep up with the rate",
    "c": "the client was late or had no CPU to spare, so the figure includes its delays",
    "e": "some writes failed",
    "p": "the load ended early",
    "s": "the whole machine stood still for over 5 ms, more than once a second (`machine_stalls_ms`); the figure includes that",
    "n": "other processes took more than a fifth of a core",
}


def name(cell):
    if cell["system"].startswith("quorate"):
        return f"{' '.join(filter(None, ['quorate', cell['label']]))}, {NAMES[cell['system']]}"
    return f"{NAMES[cell['system']]} {cell.get('program', {}).get('version', '')}".strip()


def number(value, unit=1):
    """Formats a figure with three significant digits, or as a whole number if it has more."""
    if value is None:
        return "-"
    value /= unit
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def marks(load):
    found = [load.get(field) for field in ("behind", "invalid", "errors", "partial")]
    found.append(len(load.get("machine_stalls_ms") or []) > load.get("secs", 0))
    found.append(load.get("others_cores", 0) > 0.2)
    return "".join(mark for mark, there in zip(MARKS, found) if there)


def is_disk_pause(load):
    """Whether the disk's longest stall explains the longest pause. The canary may notice a stall 20 ms late."""
    return any(stall + 20 >= 0.8 * load["max_gap_ms"] for stall in load.get("disk_stalls_ms", []))


def marked(load, field, unit=1):
    return number(load.get(field), unit) + (f" `{marks(load)}`" if marks(load) else "")


def table(head, rows, texts=1):
    rule = ["---"] * texts + ["---:"] * (len(head) - texts)
    return "".join(f"| {' | '.join(row)} |\n" for row in [head, rule, *rows])


def figures(cell):
    full, rate = cell.get("full", {}), cell.get("rate", {})
    return [
        name(cell),
        marked(full, "ops_per_s"),
        number(full.get("max_gap_ms")) + (" `d`" if is_disk_pause(full) else ""),
        number(rate.get("rate")),
        marked(rate, "p999_us", 1e3),
        number(cell.get("ready_after_kill_s")),
        number(cell.get("stop_s")),
        number(cell.get("ready_after_stop_s")),
        number(max(cell.get("peak_rss_bytes", {}).values(), default=None), 1e9),
        number(cell["peak_disk_bytes"], 1e9),
    ]


def readme(cells, cpu):
    text = "# What the size of the state costs\n\n"
    text += "![Throughput and longest pause over the size of the state](chart.svg)\n\n"
    if doubtful := [f"{name(c)}, {c['size_gb']:g} GB" for c in cells if marks(c.get("full", {}))]:
        text += f"These points of the chart have a mark in the tables: {'; '.join(doubtful)}.\n\n"
    text += ABOUT.format(machine=f"{cpu['online']} cores of {cpu['model']} at {float(cpu['mhz']):.0f} MHz")
    head = ["system", "full load, writes/s", "longest pause, ms", "fixed rate, writes/s", "its p99.9, ms"]
    head += ["ready after a kill, s", "stop, s", "ready after a stop, s", "memory, GB", "disk, GB"]
    for size, keys in sorted({(cell["size_gb"], cell["keys"]) for cell in cells}):
        text += f"\n## {size:g} GB: {keys:,} keys\n\n"
        text += table(head, [figures(cell) for cell in cells if cell["size_gb"] == size])
    used = "".join(marks(cell.get(load, {})) for cell in cells for load in ("full", "rate"))
    notes = [f"- `{mark}`: {meaning}.\n" for mark, meaning in MARKS.items() if mark in used]
    if any(is_disk_pause(cell.get("full", {})) for cell in cells):
        notes.append("- `d`: a read of 4 KiB by another process waited about as long for the disk (`disk_stalls_ms`).\n")
    notes += [f"- {name(c)}, {c['size_gb']:g} GB, did not finish: {c['failed']}\n" for c in cells if "failed" in c]
    text += "\n" + "".join(notes) if notes else ""

    def beside(cell):
        (busy, *slow), (calm, *fast) = cell["beside"]
        ratio = slow[0] / fast[0] if busy and calm else None
        return [name(cell), f"{cell['size_gb']:g}", str(busy), *map(number, slow), str(calm), *map(number, [*fast, ratio])]

    if rows := [beside(cell) for cell in cells if "beside" in cell]:
        head = ["their p99.9, ms", "that of a median second, ms"]
        text += BESIDE + table(["system", "GB", "seconds with", *head, "seconds without", *head, "ratio of p99.9"], rows)

    def run(cell):
        settings = ", ".join(f"`{key}={value}`" for key, value in cell.get("settings", {}).items())
        times = [number(cell.get("fill_s")), number(cell["took_s"])]
        return [f"`{cell['command']}`", cell["date"], cell["commit"], settings, *times]

    text += "\n## The runs\n\n"
    text += table(["command", "date", "commit", "settings", "fill, s", "all, s"], map(run, cells), texts=4)
    text += "\nFor quorate, `*.status.jsonl.gz` has each node's checkpoint and disk space once a second. `*.hlog` has the latencies"
    return text + " at the fixed rate for each second. That window begins at about `rate.window_at_s` of the cell.\n"


def label(x, y, text, anchor="middle", more=""):
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{GREY}"{more}>{escape(text)}</text>'


def stroke(points, style):
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" {style}/>'


def panel(left, title, field, lines):
    """Draws one figure of the full load over the size of the state. Both axes are logarithmic."""
    lines = [(style, [(c["size_gb"], c["full"][field]) for c in cells if c["full"][field]]) for style, cells in lines]
    sizes = sorted({size for _, points in lines for size, _ in points})
    values = [value for _, points in lines for _, value in points]
    if not values:
        return []
    steps = [digit * 10**power for power in range(-3, 9) for digit in (1, 3)]
    low = max(step for step in steps if step < min(values))
    high = min(step for step in steps if step > max(values))

    def x(size):
        share = math.log(size / sizes[0]) / math.log(sizes[-1] / sizes[0]) if len(sizes) > 1 else 0.5
        return left + 20 + share * (PANEL_WIDTH - 40)

    def y(value):
        return PANEL_TOP + PANEL_HEIGHT * math.log(high / value) / math.log(high / low)

    bottom, middle = PANEL_TOP + PANEL_HEIGHT, left + PANEL_WIDTH / 2
    parts = [label(middle, 20, title, more=' font-weight="bold"'), label(middle, bottom + 40, "size of the state")]
    for step in (step for step in steps if low <= step <= high):
        parts.append(stroke([(left, y(step)), (left + PANEL_WIDTH, y(step))], f'stroke="{GREY}" stroke-opacity="0.3"'))
        parts.append(label(left - 8, y(step) + 4, f"{step:,}", "end"))
    parts += [label(x(size), bottom + 20, f"{size:g} GB") for size in sizes]
    for (colour, style), points in lines:
        points = [(x(size), y(value)) for size, value in points]
        parts.append(stroke(points, style))
        parts += [f'<circle cx="{cx:.1f}" cy="{cy:.1f}" r="3.5" fill="{colour}"/>' for cx, cy in points]
    return parts


def chart(cells):
    labels = sorted({cell["label"] for cell in cells} - {""})
    rows = {}
    for cell in cells:
        if "full" in cell:
            rows.setdefault(name(cell), []).append(cell)
    lines, legend, legend_top = [], [], PANEL_TOP + PANEL_HEIGHT + 70
    for nth, (title, row) in enumerate(rows.items()):
        colour, build = COLOURS[row[0]["system"]], row[0]["label"]
        style = f'stroke="{colour}" stroke-width="2"'
        style += f' stroke-dasharray="{DASHES[labels.index(build) % len(DASHES)]}"' if build else ""
        lines.append(((colour, style), row))
        x, y = 80 + nth % 3 * 270, legend_top + nth // 3 * 22
        legend += [stroke([(x, y), (x + 30, y)], style), label(x + 38, y + 4, title, "start")]
    parts = panel(80, "Writes of 1 KB per second (higher is better)", "ops_per_s", lines)
    parts += panel(520, "Longest pause in ms (lower is better)", "max_gap_ms", lines)
    height = legend_top + math.ceil(len(rows) / 3) * 22
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    head += ' font-family="sans-serif" font-size="13">'
    return "\n".join([head, *parts, *legend, "</svg>\n"])


def read(path):
    cell = json.loads(path.read_text())
    if cell["system"].startswith("quorate") and not cell["label"] and "rate" in cell:
        cell["beside"] = state_latency.split(path, cell)
    return cell


def write(out):
    cells = [read(path) for path in out.glob("*.cell.json")]
    if not cells:
        raise SystemExit(f"state: {out} has no cells; check --out")
    cells.sort(key=lambda cell: (list(NAMES).index(cell["system"]), cell["label"], cell["size_gb"]))
    (out / "README.md").write_text(readme(cells, json.loads((out / "env.json").read_text())["cpu"]))
    (out / "chart.svg").write_text(chart(cells))

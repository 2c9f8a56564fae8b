"""Makes README.md of a folder of `scripts/bench memory` from its raw files."""

import json
import statistics
from collections import Counter

from state_report import MARKS, marks, number, table

ABOUT = """\
# A state larger than memory

The servers and the client share one machine and one disk (`env.json`). Each figure is from one run. `scripts/bench memory
--report-only` makes this page from the `*.cell.json` files. What is wanted applies to the default sizes; the table of the runs
shows any others. A value has 1,000 B: a counter and random letters, which are the same in every value of one load.
"""

ONE = """\
Each load is 16 connections with 32 writes in flight on each. The hot keys are neighbours: the first of the key space. Each is
written once before their load begins. A second node holds only them and has no budget, and the two are loaded in turns.
*Ready* is the time from the start of the process until it has answered a linearizable read and a write of a random key. The kill
comes after 5 s of random writes at full speed, and the stop (SIGTERM) after 3 s at 5,000 writes/s.
"""

DIFFERENCE = """\
A follower is stopped, and 1 % of the keys, chosen uniformly, are overwritten. Filler is written until the other nodes have
dropped the log that the follower needs. Then the filler is deleted, the history is compacted, and the follower is started. The
history's size is the growth of the state since the stop. *Digests* are the hashes of a backup from each node; they count as equal
only if no node has reported a difference of its own either.
"""

ROT = """\
A key with a unique value is written and reaches a checkpoint. The node is restarted, and 32 bytes of the value are overwritten in
its page files. The times count from the first read of that key at that node. A light load writes other keys at all nodes.
"""

BACKUP = """\
A backup is downloaded from a follower and discarded. Then `quorate ls` lists all keys at that node, page by page and without
their values. A light load writes other keys at all nodes.
"""

NEW = """\
A follower is wiped, removed, added and promoted, as `docs/operations.md` describes. The times count from the start of its
process. A light load writes at the other nodes.
"""

HOUR = """\
90 % of the operations are linearizable reads. One client process chooses uniformly from the first tenth of the keys, and another
from all keys, so that the hot tenth gets 90 % of the accesses. Each round has new clients, with connections to all nodes. After a
third of the round, the next node in turn is killed and started again. Its connections move to another node, and the operations
that they had in flight count as lost. The *longest pause* is the longest wait of any operation, counted from its place in the
schedule, or the longest time without an acknowledged write to a hot key if that is longer.
"""

LEASES = """\
The workload `k8s-leases` of `scripts/bench leases`, with one watcher, on two fresh clusters of three nodes. The first has no
budget. The second has one, and holds objects of 5 KB besides, which nobody reads or writes. The two are loaded in turns.
"""

MEMORY = """
## Memory and the disk

The peak RSS is the greatest `VmHWM` of any node's process during the cell, including processes that were killed. It is wanted to
be at most 5 % above the budget. A stall is a read of 4 KiB by another process that took over 50 ms.

"""


def get(figures, *path):
    for key in path:
        figures = (figures or {}).get(key)
    return figures


def ratio(part, whole):
    return part / whole if part is not None and whole else None


def shown(value):
    if isinstance(value, int):
        return f"{value:,}"
    return f"{value:.3f}" if value is not None and value < 2 else number(value)


def verdict(holds):
    return "reached" if holds else "**missed**"


def row(what, value, least=None, most=None, load=None):
    wanted = f">= {least:,g}" if least is not None else "" if most is None else f"<= {most:,.3g}" if most else "0"
    holds = value is not None and (least is None or value >= least) and (most is None or value <= most)
    measured = shown(value) + (f" `{marks(load)}`" if load and marks(load) else "")
    return [what, wanted, measured, "" if not wanted else "not measured" if value is None else verdict(holds)]


def rate_row(what, load, least=None):
    return row(what, get(load, "ops_per_s"), least, load=load)


def digests_row(cell):
    equal = get(cell, "digests", "equal")
    if equal is None:
        return ["digests", "equal", "-", "not measured"]
    return ["digests", "equal", "equal" if equal else "different", verdict(equal)]


def beside(prefix, load, most=None):
    return [
        row(f"{prefix}errors of the light load", get(load, "errors"), most=most),
        row(f"{prefix}its longest wait, s", ratio(get(load, "max_us"), 1e6)),
    ]


def fill(cell):
    figures = cell.get("fill")
    return [
        row("keys", get(figures, "keys")),
        row("state, GB", ratio(get(figures, "state_bytes"), 1e9)),
        row("fill, s", get(figures, "secs")),
    ]


def turns(cell, large, small):
    """The medians of the loads that ran in turns. Each ratio is that of two neighbouring loads."""
    pairs = cell.get("turns", [])
    ratios = [pair["large"]["ops_per_s"] / pair["small"]["ops_per_s"] for pair in pairs]

    def median(side, key, unit=1):
        return statistics.median(pair[side][key] / unit for pair in pairs) if pairs else None

    return [
        row(large, median("large", "ops_per_s")),
        row(small, median("small", "ops_per_s")),
        row(f"ratio of the two, median of {len(pairs)} turns", statistics.median(ratios) if pairs else None, least=0.9),
        row("the lowest", min(ratios, default=None)),
        row("the highest", max(ratios, default=None)),
        row("server CPU per operation with the large state, µs", median("large", "server_cpu_us_per_op")),
        row("with the small state, µs", median("small", "server_cpu_us_per_op")),
        row("p99 with the large state, ms", median("large", "p99_us", 1e3)),
        row("with the small state, ms", median("small", "p99_us", 1e3)),
        row("errors", sum(load["errors"] for pair in pairs for load in pair.values()), most=0),
    ]


def one(cell):
    return [
        *fill(cell),
        rate_row("random writes/s", cell.get("random"), 10_000),
        row("their longest pause, s", ratio(get(cell, "random", "max_gap_ms"), 1e3)),
        *turns(cell, "writes/s to the hot keys", "the same on a node that has only them"),
        row("ready after a kill, s", cell.get("ready_after_kill_s"), most=15),
        row("stop, s", cell.get("stop_s")),
        row("ready after a stop, s", cell.get("ready_after_stop_s"), most=8),
    ]


def difference(cell):
    return [
        row("keys changed, %", ratio(cell.get("changed_share"), 0.01)),
        row("history before the compaction, MB", ratio(cell.get("history_bytes_before_compaction"), 1e6)),
        row("history after it, MB", ratio(cell.get("history_bytes"), 1e6)),
        row("received, MB", ratio(cell.get("received_bytes"), 1e6)),
        row("received, % of the state", ratio(ratio(cell.get("received_bytes"), cell.get("state_bytes")), 0.01), most=100 / 30),
        row("caught up after, s", cell.get("caught_up_s")),
        digests_row(cell),
    ]


def rot(cell):
    rows = []
    for role in ("follower", "leader"):
        figures = cell.get(role, {})
        rows += [
            row(f"{role}: right value after, s", figures.get("answered_s"), most=1),
            row(f"{role}: repaired after, s", figures.get("repaired_s"), most=1),
            row(f"{role}: leaves repaired", figures.get("repaired_leaves")),
            row(f"{role}: wrong answers", figures.get("wrong_answers") if "load" in figures else None, most=0),
            *beside(f"{role}: ", figures.get("load"), most=0),
        ]
    return rows


def backup(cell):
    download, listing = cell.get("download", {}), cell.get("listing", {})
    missing = abs(listing["keys_wanted"] - listing["keys"]) if "keys" in listing else None
    return [
        row("backup: time, s", download.get("secs")),
        row("backup: first byte after, s", download.get("first_byte_s")),
        row("backup: MB/s", ratio(ratio(download.get("bytes"), 1e6), download.get("secs"))),
        *beside("backup: ", download.get("load")),
        row("listing: time, s", listing.get("secs")),
        row("listing: keys too few or too many", missing, most=0),
        *beside("listing: ", listing.get("load")),
    ]


def new(cell):
    return [
        row("caught up after, s", cell.get("caught_up_s")),
        row("voter after, s", cell.get("voter_s")),
        row("received, GB", ratio(cell.get("received_bytes"), 1e9)),
        row("state over the time to catch up, MB/s", ratio(ratio(cell.get("state_bytes"), 1e6), cell.get("caught_up_s"))),
        *beside("", cell.get("load")),
    ]


def hour(cell):
    def pause(kill):
        return max(kill["hot"]["max_gap_ms"] / 1e3, *((kill[part]["max_us"] or 0) / 1e6 for part in ("hot", "all")))

    kills = [kill for kill in cell.get("rounds", []) if "all" in kill]
    if not kills:
        return [row("longest pause, s", None, most=1), digests_row(cell)]
    loads = [kill[part] for kill in kills for part in ("hot", "all")]
    errors = sum((Counter(load["error_codes"]) for load in loads), Counter())
    return [
        row("rounds", len(kills)),
        row("operations/s asked for", cell["rate"]),
        row("operations/s answered", sum(load["ops_per_s"] for load in loads) / len(kills)),
        row("longest pause, s", max(map(pause, kills)), most=1),
        row("the same in rounds that killed a follower", max((pause(kill) for kill in kills if not kill["led"]), default=None)),
        row("rounds that killed the leader", sum(kill["led"] for kill in kills)),
        row("rounds with a pause above 1 s", sum(pause(kill) > 1 for kill in kills)),
        row("longest time until a killed node was ready, s", max(kill["ready_s"] for kill in kills)),
        row("operations lost with their connection", errors.pop("connection lost", 0)),
        row("other errors" + (f": {', '.join(errors)}" if errors else ""), sum(errors.values())),
        digests_row(cell),
    ]


def leases(cell):
    return [
        *turns(cell, f"renewals/s through the {cell['door']} door beside the objects", "the same without them"),
        row("objects", get(cell, "fill", "keys")),
    ]


SECTIONS = {
    "one": ("One node", ONE, one),
    "fill": ("Three nodes: the fill", "The cells that were run together share one fill. This is the latest.\n", fill),
    "difference": ("Three nodes: a member that was away", DIFFERENCE, difference),
    "rot": ("Three nodes: a rotten leaf", ROT, rot),
    "backup": ("Three nodes: a backup and a listing", BACKUP, backup),
    "new": ("Three nodes: a new member", NEW, new),
    "hour": ("Three nodes: mixed load with kills", HOUR, hour),
    "leases": ("Leases beside a large state", LEASES, leases),
}


def memory_rows(cell):
    for name, cluster in cell["clusters"].items():
        peak = max((process["bytes"] for process in cluster["peak_rss"]), default=None)
        share, stalls = ratio(peak, cluster["budget_bytes"]), cluster["disk_stalls_ms"]
        title = cell["cell"] if name == "three" else f"{cell['cell']}, {name}"
        sizes = [str(len(cluster["peak_rss"])), number(cluster["budget_bytes"], 1 << 20), number(peak, 1 << 20), shown(share)]
        yield [title, *sizes, "" if share is None else verdict(share <= 1.05), str(len(stalls)), shown(max(stalls, default=None))]


def readme(cells):
    text = ABOUT
    for cell in cells:
        title, about, rows = SECTIONS[cell["cell"]]
        text += f"\n## {title} (`{cell['cell']}`)\n\n{about}\n" + table(["what", "wanted", "measured", ""], rows(cell))
        loads = [cell.get(name, {}) for name in ("random", "hot", "hot_alone", "small", "large")]
        notes = [f"- `{mark}`: {meaning}.\n" for mark, meaning in MARKS.items() if mark in "".join(map(marks, loads))]
        notes += [f"- This cell did not finish: {' '.join(cell['failed'].split())}\n"] if "failed" in cell else []
        text += "\n" + "".join(notes) if notes else ""
    head = ["cell", "processes", "budget, MiB", "peak RSS, MiB", "ratio", "", "stalls of the disk", "the longest, ms"]
    text += MEMORY + table(head, [line for cell in cells for line in memory_rows(cell)])
    runs = [[cell["cell"], f"`{cell['command']}`", cell["date"], cell["commit"], number(cell["took_s"])] for cell in cells]
    text += "\n## The runs\n\n" + table(["cell", "command", "date", "commit", "time, s"], runs, texts=4)
    return text + "\nA run also writes each node's status once a second to `*.status.jsonl`. Git ignores these files.\n"


def write(out):
    cells = [json.loads(path.read_text()) for name in SECTIONS if (path := out / f"{name}.cell.json").exists()]
    if not cells:
        raise SystemExit(f"memory: {out} has no cells; check --out")
    (out / "README.md").write_text(readme(cells))

"""Formats the tables of `scripts/bench memory` and `move`."""

MARKS = {
    "b": "the server did not keep up with the rate",
    "c": "the client was late or had no CPU to spare, so the figure includes its delays",
    "e": "some writes failed",
    "p": "the load ended early",
    "s": "the whole machine stood still for over 5 ms, more than once a second (`machine_stalls_ms`); the figure includes that",
    "n": "other processes took more than a fifth of a core",
}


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


def table(head, rows, texts=1):
    rule = ["---"] * texts + ["---:"] * (len(head) - texts)
    return "".join(f"| {' | '.join(row)} |\n" for row in [head, rule, *rows])

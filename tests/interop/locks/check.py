#!/usr/bin/env python3
"""Checks the raw files of a run, and writes their summary to README.md in the same folder: check.py
FOLDER

All times are microseconds of one machine's clock. README.md beside this file defines the checks.
"""

import json
import lzma
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

SECOND = 1_000_000
FREE_WAIT_LIMIT = 5 * SECOND
# A lock may rightly stay with one owner for the longest fault, the expiry of a lease and a holder
# that lingers.
STANDSTILL_LIMIT = 120 * SECOND
CLOCK_STEP_LIMIT_SECONDS = 0.005


class Event(NamedTuple):
    time: int
    # `wait`, `idle`, `acquired` or `release` of a contender, `owner`, `faulty` or `end`.
    kind: str
    contender: int | None = None
    fields: tuple = ()


class Hold(NamedTuple):
    """An interval in which a contender held its lock, and its lease was certainly live."""

    start: int
    end: int
    contender: int
    token: int


class Wait(NamedTuple):
    length: int
    end: int
    contender: int | None


@dataclass
class Verdict:
    """The findings for one client, over all its locks."""

    acquisitions: int = 0
    unproven: int = 0
    failed_attempts: int = 0
    overlaps: int = 0
    falling_tokens: int = 0
    longest_free_wait: int = 0
    longest_standstill: int = 0
    violations: list = field(default_factory=list)


def proven_holds(events):
    holds, grants = [], {}
    for event in events:
        if event.kind == "acquired":
            grants[event.contender] = event
        elif event.kind == "release":
            grant = grants.pop(event.contender)
            holds.append(
                Hold(grant.time, int(event.fields[0]), event.contender, int(grant.fields[0]))
            )
    return sorted(hold for hold in holds if hold.end >= hold.start)


def overlapping_holds(holds):
    """Yields each hold that begins within an earlier one, after that one."""
    latest = None
    for hold in holds:
        if latest and hold.start < latest.end:
            yield latest, hold
        if not latest or hold.end > latest.end:
            latest = hold


def falling_tokens(holds):
    known = [hold for hold in holds if hold.token]
    return [
        (first, second) for first, second in zip(known, known[1:]) if second.token <= first.token
    ]


def has_quorum(member, faulty_hosts):
    """Whether a member runs and reaches another one. `any` stands for whichever member the client
    chooses."""
    return len(faulty_hosts) < 2 and member.split(":")[0] not in faulty_hosts


def longest_free_wait(events):
    """The longest time that one contender waited at members with a quorum, without any sign that
    its lock was taken."""
    waiting = {}  # The lease and the member of each contender that waits.
    waited = Counter()
    holders, faulty_hosts = set(), ()
    longest, previous_time = Wait(0, 0, None), events[0].time

    for event in events:
        for contender, (_, member) in waiting.items():
            if not holders and has_quorum(member, faulty_hosts):
                waited[contender] += event.time - previous_time
                if waited[contender] > longest.length:
                    longest = Wait(waited[contender], event.time, contender)
        previous_time = event.time

        if event.kind == "wait":
            waiting[event.contender] = event.fields
        elif event.kind == "idle":
            waiting.pop(event.contender, None)
        elif event.kind == "acquired":
            waiting.pop(event.contender, None)
            holders.add(event.contender)
            waited.clear()
        elif event.kind == "release":
            holders.remove(event.contender)
        elif event.kind == "owner":
            for contender, (lease, _) in waiting.items():
                if lease != event.fields[0]:
                    waited[contender] = 0
        elif event.kind == "faulty":
            faulty_hosts = event.fields
    return longest


def longest_standstill(events, start):
    times = [start] + [event.time for event in events if event.kind in ("acquired", "end")]
    return max(later - earlier for earlier, later in zip(times, times[1:]))


def check_lock(lock, events, start, verdict):
    """Adds the findings for one lock to the verdict. The events are in the order of their times."""

    def violation(time, text):
        verdict.violations.append(f"{lock} at {(time - start) / SECOND:.3f} s: {text}")

    holds = proven_holds(events)
    kinds = Counter(event.kind for event in events)
    verdict.acquisitions += len(holds)
    verdict.unproven += kinds["release"] - len(holds)
    verdict.failed_attempts += kinds["idle"]

    for first, second in overlapping_holds(holds):
        verdict.overlaps += 1
        violation(
            second.start,
            f"contenders {first.contender} and {second.contender} both hold the lock with live leases",
        )

    for first, second in falling_tokens(holds):
        verdict.falling_tokens += 1
        violation(second.start, f"token {second.token} follows token {first.token}")

    wait = longest_free_wait(events)
    verdict.longest_free_wait = max(verdict.longest_free_wait, wait.length)
    if wait.length >= FREE_WAIT_LIMIT:
        violation(
            wait.end,
            f"contender {wait.contender} has waited {wait.length / SECOND:.1f} s for the free lock",
        )

    standstill = longest_standstill(events, start)
    verdict.longest_standstill = max(verdict.longest_standstill, standstill)
    if standstill >= STANDSTILL_LIMIT:
        verdict.violations.append(f"{lock}: nobody got the lock for {standstill / SECOND:.0f} s")


def read_client(folder, client, locks):
    """Returns the events that a client has printed for each lock."""
    events = {lock: [] for lock in locks}
    with lzma.open(folder / f"{client}.txt.xz", "rt") as file:
        for time, number, kind, *fields in map(str.split, file):
            events[locks[int(number)]].append(Event(int(time), kind, int(number), tuple(fields)))
    return events


def read_events(folder, run, client):
    """Returns the events of each lock of a client, with the faults and the owners."""
    locks = run["clients"][client]["locks"]
    until = run["clients"][client]["until"]

    common = [Event(until, "end")]
    for fault in run["faults"]:
        common += [
            Event(fault["from"], "faulty", fields=tuple(fault["hosts"])),
            Event(fault["until"], "faulty"),
        ]

    events = {lock: common + own for lock, own in read_client(folder, client, locks).items()}

    for time, lock, owner in map(str.split, (folder / "owners.txt").read_text().splitlines()):
        if lock in events:
            events[lock].append(Event(int(time), "owner", fields=(owner,)))

    def in_order(events):
        return sorted(
            (event for event in events if event.time <= until), key=lambda event: event.time
        )

    return {lock: in_order(events) for lock, events in events.items()}


def check_client(folder, run, client):
    verdict = Verdict()
    for lock, events in read_events(folder, run, client).items():
        check_lock(lock, events, run["from"], verdict)

    if verdict.acquisitions < run["acquisitions"]:
        verdict.violations.append(
            f"{client}: only {verdict.acquisitions} of {run['acquisitions']} acquisitions"
        )
    return verdict


def table(header, rows):
    lines = [header, ["---"] + ["---:"] * (len(header) - 1), *rows]
    return "\n".join("| " + " | ".join(map(str, line)) + " |" for line in lines)


def client_table(verdicts):
    header = [
        "client",
        "acquisitions",
        "without a proven lease",
        "interrupted attempts",
        "two holders",
        "tokens out of order",
        "longest wait for a free lock",
        "longest time without an acquisition",
    ]
    rows = [
        [
            client,
            f"{verdict.acquisitions:,}",
            verdict.unproven,
            verdict.failed_attempts,
            verdict.overlaps,
            verdict.falling_tokens,
            f"{verdict.longest_free_wait / SECOND:.2f} s",
            f"{verdict.longest_standstill / SECOND:.1f} s",
        ]
        for client, verdict in verdicts.items()
    ]
    return table(header, rows)


def fault_table(faults):
    rows = []
    for kind in sorted({fault["kind"] for fault in faults}):
        selected = [fault for fault in faults if fault["kind"] == kind]
        seconds = [(fault["until"] - fault["from"]) / SECOND for fault in selected]
        leader_count = sum(fault["hits_leader"] for fault in selected)
        rows.append(
            [kind, len(selected), leader_count, f"{min(seconds):.1f} s", f"{max(seconds):.1f} s"]
        )
    return table(["fault", "count", "of the leader", "shortest", "longest"], rows)


def summarize(folder):
    """Writes and prints the summary. Returns whether all checks have passed."""
    run = json.loads((folder / "run.json").read_text())
    verdicts = {client: check_client(folder, run, client) for client in run["clients"]}

    violations = [
        violation for verdict in verdicts.values() for violation in verdict.violations[:10]
    ]
    if abs(run["clock_step_seconds"]) > CLOCK_STEP_LIMIT_SECONDS:
        violations.append(
            f"the clock was set by {run['clock_step_seconds']} s during the run; repeat it"
        )

    paragraphs = [
        "# Locks of real clients under faults",
        "`tests/interop/locks/check.py` generates this page from the raw files beside it.\n"
        "[The test's page](../../tests/interop/locks/README.md) describes the clients and the checks.",
        f"Three members of {run['version']} and all clients shared {run['cpus']} CPUs for "
        f"{(run['until'] - run['from']) / SECOND:.0f} s. The seed was {run['seed']}.",
        client_table(verdicts),
        fault_table(run["faults"]),
        "\n".join(["**The run failed.**\n", *(f"- {text}" for text in violations)])
        if violations
        else "All checks passed.",
    ]
    text = "\n\n".join(paragraphs) + "\n"
    (folder / "README.md").write_text(text)
    print(text)
    return not violations


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(0 if summarize(Path(sys.argv[1])) else 1)

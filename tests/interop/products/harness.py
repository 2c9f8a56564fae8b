"""Keeps a product at work, kills three nodes in turn, and records what the product's users see.

A product is a module with a function `start(world)`, which returns a `Product`.
"""

import collections
import dataclasses
import itertools
import os
import re
import shutil
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Callable

from world import World

# Seconds. A node stays down for longer than BookKeeper's pause of 10 s.
WARM, QUIET, SETTLE, DOWN, BACK = 5, 8, 2, 12, 3
KILLS = ["follower", "leader", "other leader"]


@dataclasses.dataclass
class Product:
    version: str
    # Maps a name to an operation and the seconds between its calls. The operation gets a new number
    # each time, or raises.
    work: dict[str, tuple[Callable, float]]
    # Gets the numbers of the successful operations by name. Returns, by name, the numbers whose
    # effect the product still shows.
    found: Callable
    # The process whose connections select the node to kill. By default, those of all processes
    # count.
    focus: str = ""
    # Returns further observations at the end.
    notes: Callable = dict


class Worker(threading.Thread):
    """Repeats one operation. It does not retry an operation that has failed."""

    def __init__(self, operation, interval):
        super().__init__(daemon=True)
        self.operation, self.interval, self.is_done = operation, interval, threading.Event()
        self.successes, self.errors = {}, []

    def run(self):
        for number in itertools.count(1):
            began = time.monotonic()
            try:
                self.operation(number)
                self.successes[number] = (began, time.monotonic())
            except Exception as error:
                self.errors.append((time.monotonic(), re.sub(r"\d{4,}", "N", str(error))[:300]))
            if self.is_done.wait(self.interval):
                return

    def between(self, start, end):
        """A pause is the time from one success to the next. It counts in full if any part of it is
        within the period."""
        times = [ended for _, ended in self.successes.values()]
        edges = [min(times[:1] + [start]), *times, max(times[-1:] + [end])]
        pause = max(
            after - before
            for before, after in zip(edges, edges[1:])
            if after > start and before < end
        )
        return {
            "successes": sum(start <= at < end for at in times),
            "pause_ms": round(pause * 1000),
            "errors": collections.Counter(text for at, text in self.errors if start <= at < end),
        }


def choose(world, product, kill, killed):
    """Selects the node that the product uses most, or least for `other leader`, and gives it the
    role."""
    counts = [found for name, found in world.connections().items() if product.focus in ("", name)]
    use = {node: sum(found[node - 1] for found in counts) for node in (1, 2, 3)}
    nodes = sorted(use, key=use.get)
    victim = nodes[0] if kill == "other leader" else nodes[-1]
    # The product uses all nodes, but may watch on only one. So each node dies once.
    if all(use.values()):
        victim = min(set(nodes) - killed)
    if kill != "follower":
        world.make_leader(victim)
    elif world.leader() == victim:
        world.make_leader(victim % 3 + 1)
    time.sleep(SETTLE)
    return victim


def observe(world, product):
    workers = {name: Worker(*work) for name, work in product.work.items()}
    for worker in workers.values():
        worker.start()
    try:
        time.sleep(WARM)
        start = time.monotonic()
        time.sleep(QUIET)
        periods = [
            ({"kill": "none", "load": round(os.getloadavg()[0], 1)}, start, time.monotonic())
        ]
        for kill in KILLS:
            victim = choose(world, product, kill, {facts.get("node") for facts, *_ in periods})
            facts = {
                "kill": kill,
                "node": victim,
                "leader": world.leader(),
                "connections": world.connections(),
            }
            assert (facts["leader"] == victim) == (kill != "follower"), (
                "the leader has changed by itself"
            )
            start = time.monotonic()
            world.kill(victim)
            time.sleep(DOWN)
            world.restart(victim)
            time.sleep(BACK)
            # The next kill must find the product at work again.
            back = time.monotonic()
            while time.monotonic() < back + 30 and any(
                max(w.successes.copy().values())[1] < back for w in workers.values()
            ):
                time.sleep(0.1)
            periods.append(
                ({**facts, "load": round(os.getloadavg()[0], 1)}, start, time.monotonic())
            )
    finally:
        for worker in workers.values():
            worker.is_done.set()
    for worker in workers.values():
        worker.join()
    acknowledged = {name: set(worker.successes) for name, worker in workers.items()}
    return {
        "version": product.version,
        "interval_ms": {name: round(worker.interval * 1000) for name, worker in workers.items()},
        "periods": [
            {**facts, "work": {name: w.between(*span) for name, w in workers.items()}}
            for facts, *span in periods
        ],
        "acknowledged": {name: len(numbers) for name, numbers in acknowledged.items()},
        "errors": {name: len(worker.errors) for name, worker in workers.items()},
        "missing": {
            name: sorted(acknowledged[name] - set(found))
            for name, found in product.found(acknowledged).items()
        },
        "exited": [name for name, process in world.processes.items() if process.poll() is not None],
        "agent": "agent" in world.processes,
        "notes": product.notes(),
    }


def run(quorate, name, module):
    """Returns the record of one run. It passes if nothing is missing, no process has exited, and
    the work went on."""
    world = World(quorate, Path(tempfile.mkdtemp(prefix=f"products-{name}-")))
    record = {
        "product": name,
        "date": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "cores": os.cpu_count(),
    }
    record["quorate"] = subprocess.check_output([quorate, "--version"], text=True).strip()
    print(f"{name}: the logs are in {world.directory}", flush=True)
    try:
        world.start()
        record |= observe(world, module.start(world))
    finally:
        world.stop()
    has_worked = all(
        seen["successes"] for period in record["periods"] for seen in period["work"].values()
    )
    record["passed"] = has_worked and not record["exited"] and not any(record["missing"].values())
    for period in record["periods"]:
        print(
            f"  {period['kill']}:",
            "; ".join(
                f"{work} {seen['pause_ms']} ms, {seen['errors'].total()} errors"
                for work, seen in period["work"].items()
            ),
        )
    print(
        " ",
        {key: record[key] for key in ("acknowledged", "missing", "exited", "notes", "passed")},
        flush=True,
    )
    if record["passed"] and not os.environ.get("KEEP"):
        shutil.rmtree(world.directory)
    return record

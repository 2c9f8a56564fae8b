"""Shared helpers for the Python tests in this directory: named checks and timeouts."""

import os
import sys
import time
import traceback

# A timeout in seconds that is long enough for a slow machine.
PATIENCE = 30
CHECKS = []


class LeftOut(Exception):
    """The check is skipped, because the client or cluster lacks a feature."""


def check(f):
    CHECKS.append(f)
    return f


def eventually(condition, patience=PATIENCE):
    """Waits until the condition is truthy and returns its value."""
    until = time.time() + patience
    while time.time() < until:
        found = condition()
        if found:
            return found
        time.sleep(0.02)
    raise AssertionError("it did not come about in %s s" % patience)


def fails(error, f):
    """Calls f, which must raise this error, and returns the error."""
    try:
        f()
    except error as why:
        return why
    raise AssertionError("%s was expected" % error)


def run_all(part, world, names, end=lambda: None):
    """Runs each check in a new world, calls `end`, and exits with 1 if any check failed."""
    failed = 1
    try:
        failed = count_failures(part, world, names)
        sys.stdout.flush()
    finally:
        end()
        # Do not wait for the clients' threads, since some never end.
        os._exit(1 if failed else 0)


def count_failures(part, world, names):
    """How many checks failed."""
    unknown = set(names) - {f.__name__ for f in CHECKS}
    if unknown:
        print("%s: no check is called %s" % (part, ", ".join(sorted(unknown))), file=sys.stderr)
        return len(unknown)
    failed = 0
    for f in CHECKS:
        if names and f.__name__ not in names:
            continue
        started = time.time()
        try:
            f(world())
            print("ok %s %s (%.1f s)" % (part, f.__name__, time.time() - started), flush=True)
        except LeftOut as why:
            print("left out %s %s: %s" % (part, f.__name__, why), flush=True)
        except Exception as why:
            failed += 1
            traceback.print_exc()
            print(
                "FAILED %s %s: %s" % (part, f.__name__, str(why) or type(why).__name__), flush=True
            )
    return failed

"""The cells of `scripts/bench memory`. Each writes its figures into `raw` as soon as it has them."""

import argparse
import base64
import contextlib
import math
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time

from memory_rig import Rig, keys_of, kv, since, wait_for
from state_systems import PATIENCE_SECS, VALUE_BYTES, Failure, key_name

FULL = ["--conns", 16, "--depth", 32]
# The full load runs for this long before the kill, and a fixed rate before the stop.
SECS_BEFORE_KILL, SECS_BEFORE_STOP, RATE_BEFORE_STOP = 5, 3, 5000
CHANGED_SHARE, CHANGE_RATE = 0.01, 5000
# The filler gives up after this much log.
FILLER_MAX_BYTES, FILLER_VALUE_BYTES = 12e9, 50_000
REPAIR_PATIENCE_SECS = 30
HOT_KEYS_SHARE, HOT_ACCESS_SHARE, READ_PERCENT = 0.1, 0.9, 90
OBJECT_BYTES = 5000


def existing(keys):
    return ["--keys", keys, "--value-size", VALUE_BYTES, "--no-preload"]


def paced(rate, conns=6):
    return ["--conns", conns, "--depth", 256, "--rate", rate, "--tick-us", 3000]


def beside(args):
    """The arguments for a second cluster at the same time."""
    return argparse.Namespace(**vars(args) | {"port_offset": args.port_offset + 1000})


def growth(before, after):
    return None if before is None or after is None else after - before


def in_turns(args, loads):
    """Runs two loads alternately, in the order A B B A, because the speed of a shared machine drifts within minutes."""
    orders = [list(loads), list(loads)[::-1]]
    return [{name: loads[name]() for name in orders[nth % 2]} for nth in range(args.turns)]


def writes(rig, phase, keys, secs):
    """Overwrites the first `keys` keys at full speed."""
    rig.enter(phase)
    node = rig.nodes[0]
    reads = rig.counter(node, "leaf_reads")
    result = rig.load([*FULL, *existing(keys)], rig.args.warmup, secs)
    return {"keys": keys, "leaf_reads_with_warmup": growth(reads, rig.counter(node, "leaf_reads"))} | result


def one(args, record):
    raw, hot_keys = record.raw, keys_of(args.hot_gb)
    with Rig(args, "all keys", 1, keys_of(args.one_gb), args.one_memory) as rig, record.watch(rig):
        rig.start()
        node = rig.nodes[0]
        raw["fill"] = rig.fill()
        raw["random"] = writes(rig, "random", rig.keys, args.secs)
        rig.enter("loading the hot keys")
        rig.create(hot_keys)
        with Rig(beside(args), "hot keys only", 1, hot_keys, "none") as alone, record.watch(alone):
            alone.start()
            alone.fill()
            hot = lambda at: lambda: writes(at, "hot", hot_keys, args.turn_secs)
            raw["turns"] = in_turns(args, {"small": hot(alone), "large": hot(rig)})

        rig.enter("kill")
        load = rig.begin_load([*FULL, *existing(rig.keys)], 0, 10 * SECS_BEFORE_KILL)
        time.sleep(SECS_BEFORE_KILL)
        if load.child.poll() is not None:
            raise Failure("the load has ended before the kill")
        rig.end(node, signal.SIGKILL)
        load.kill()
        raw["ready_after_kill_s"] = round(rig.restart(node), 3)

        rig.enter("stop")
        rig.load([*paced(RATE_BEFORE_STOP), *existing(rig.keys)], 0, SECS_BEFORE_STOP)
        raw["stop_s"] = rig.end(node, signal.SIGTERM)
        raw["ready_after_stop_s"] = round(rig.restart(node), 3)
        # The budget must also hold for whatever the node loads after it is ready.
        rig.enter("after the start")
        rig.load([*FULL, *existing(rig.keys)], 0, max(1, args.warmup))


def outrun_log(rig, index, raw):
    """Writes filler until no running node has the log that follows this index. Then removes the filler's keys."""
    raw["filler_bytes"] = 0
    flags = ["--conns", 4, "--depth", 8, "--prefix", "filler/", "--keys", 8, "--value-size", FILLER_VALUE_BYTES]
    deadline = time.monotonic() + rig.args.patience
    while min(rig.patient_status(node)["base"] for node in rig.running()) <= index:
        if raw["filler_bytes"] > FILLER_MAX_BYTES or time.monotonic() > deadline:
            raise Failure("the other nodes keep the log that the stopped one needs")
        raw["filler_bytes"] += rig.load(flags, 0, 2)["ops"] * FILLER_VALUE_BYTES
        rig.checkpoint()
    kv(rig.leader(), "deleterange", key=b"filler/", range_end=b"filler0")


def difference(rig, raw):
    rig.enter("before the stop")
    rig.compact()
    rig.checkpoint()
    raw["state_bytes_at_stop"] = rig.state_bytes()
    node = rig.follower()
    rig.end(node, signal.SIGTERM)
    # The stopped node cannot have more log than the leader has now.
    raw["last_index_at_most"] = rig.patient_status(rig.leader())["last"]

    rig.enter("change")
    # Some keys are drawn twice. So many draws hit the wanted share of the keys.
    draws = -rig.keys * math.log(1 - CHANGED_SHARE)
    secs = math.ceil(draws / CHANGE_RATE)
    raw["change"] = rig.load([*paced(round(draws / secs, 2)), *existing(rig.keys)], 0, secs)
    raw["changed_share"] = round(1 - math.exp(-raw["change"]["ops"] / rig.keys), 5)

    rig.enter("filler")
    outrun_log(rig, raw["last_index_at_most"], raw)
    with_history = rig.state_bytes()
    rig.compact()
    rig.checkpoint()
    raw["state_bytes"] = rig.state_bytes()
    # The keys and the sizes of their values are as they were at the stop, when there was no history.
    raw["history_bytes_before_compaction"] = with_history - raw["state_bytes_at_stop"]
    raw["history_bytes"] = max(0, raw["state_bytes"] - raw["state_bytes_at_stop"])
    givers = rig.running()
    raw["bases"] = [rig.patient_status(giver)["base"] for giver in givers]

    rig.enter("catching up")
    given = [rig.counter(giver, "sent_bytes") for giver in givers]
    index, began = rig.patient_status(rig.leader())["commit"], time.monotonic()
    node.start(rig.log)
    rig.await_applied(node, index)
    raw["caught_up_s"] = since(began)
    raw["received_bytes"] = rig.counter(node, "received_bytes")
    raw["given_bytes"] = [growth(before, rig.counter(giver, "sent_bytes")) for before, giver in zip(given, givers)]
    raw["digests"] = rig.digests()


@contextlib.contextmanager
def light_load(rig, raw):
    """Writes to keys of its own while the block runs, and then notes its figures."""
    flags = [*paced(rig.args.light_rate), "--prefix", "light/", *existing(1000)]
    load = rig.begin_load(flags, 0, 3 * rig.args.patience)
    time.sleep(1)
    try:
        yield
        time.sleep(1)
    finally:
        raw["load"] = load.stop()


def page_files(node):
    return {path: path.stat().st_mtime_ns for path in node.folder.glob("pages-*")}


def places_of(marker, path):
    """Returns the offsets at which the file has this marker."""
    step, places = 8 << 20, []
    with path.open("rb", buffering=0) as file:
        for start in range(0, path.stat().st_size, step):
            chunk, at = os.pread(file.fileno(), step + len(marker) - 1, start), -1
            while (at := chunk.find(marker, at + 1)) >= 0:
                places.append(start + at)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return places


def overwrite(path, offset, data):
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), data, offset)
        os.fdatasync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def lead(rig, node):
    def leads():
        if rig.leader() is node:
            return True
        rig.operate("transfer", node.entry["id"])

    wait_for(f"node {node.entry['id']} to lead", leads, 60, 0.5)


def rot_at(rig, role, raw):
    rig.enter(f"rot at the {role}")
    node = rig.follower()
    key, marker = f"{key_name(random.randrange(rig.keys))}-marked".encode(), os.urandom(16).hex().encode()
    value = marker + os.urandom(VALUE_BYTES - len(marker))
    # After a first checkpoint the second has little to write, so few files must be searched.
    rig.checkpoint()
    before = page_files(node)
    kv(node, "put", key=key, value=value)
    rig.compact()
    rig.checkpoint()
    rig.end(node, signal.SIGTERM)
    rig.restart(node)
    if role == "leader":
        lead(rig, node)
    written = [path for path, changed in page_files(node).items() if before.get(path) != changed]
    places = [(path, offset) for path in written for offset in places_of(marker, path)]
    raw |= {"node": node.entry["id"], "files_searched": len(written), "copies": len(places), "wrong_answers": 0}
    if not places:
        raise Failure("the marker is not in the page files")
    repaired = rig.counter(node, "repaired_leaves")

    def is_right():
        found = kv(node, "range", REPAIR_PATIENCE_SECS, key=key).get("kvs")
        right = bool(found) and base64.b64decode(found[0]["value"]) == value
        raw["wrong_answers"] += not right
        return right

    def is_repaired():
        numbers = rig.status(node)["checkpoint"]
        raw["damaged_leaves"], raw["repaired_leaves"] = numbers["damaged_leaves"], numbers["repaired_leaves"] - repaired
        return raw["damaged_leaves"] == 0 and raw["repaired_leaves"] > 0

    with light_load(rig, raw):
        for path, offset in places:
            overwrite(path, offset, bytes(len(marker)))
        raw["led"] = rig.leader() is node
        began = time.monotonic()
        wait_for("the right value", is_right, REPAIR_PATIENCE_SECS, 0.005)
        raw["answered_s"] = since(began)
        if repaired is not None:
            wait_for("a repair (there is none if the leaf was still in memory)", is_repaired, REPAIR_PATIENCE_SECS, 0.005)
            raw["repaired_s"] = since(began)
    if raw["led"] != (role == "leader"):
        raise Failure(f"node {node.entry['id']} was not the {role} when it was read")


def rot(rig, raw):
    for role in ("follower", "leader"):
        rot_at(rig, role, raw.setdefault(role, {}))


def list_keys(rig, node):
    """Lists the keys of the fill through the native door, which answers in pages."""
    words = [f"{rig.args.bin}/quorate", "ls", "loadgen/k", "--server", node.entry["native"], "--timeout", str(PATIENCE_SECS)]
    with tempfile.TemporaryFile(dir=rig.scratch.name) as listing:
        began = time.monotonic()
        done = subprocess.run(words, stdout=listing, stderr=subprocess.PIPE, text=True, timeout=rig.args.patience)
        secs = since(began)
        if done.returncode:
            raise Failure(f"quorate ls has failed: {done.stderr.strip()}")
        listing.seek(0)
        return {"secs": secs, "keys": sum(not line.endswith(b"-marked\n") for line in listing), "keys_wanted": rig.keys}


def backup(rig, raw):
    node = rig.follower()
    for name, work in [("download", rig.download), ("listing", lambda node: list_keys(rig, node))]:
        rig.enter(name)
        figures = raw[name] = {}
        with light_load(rig, figures):
            figures |= work(node)


def new(rig, raw):
    """Replaces a follower's disk as docs/operations.md describes it."""
    rig.enter("wipe")
    node = rig.follower()
    member = node.entry["id"]
    rig.end(node, signal.SIGTERM)
    shutil.rmtree(node.folder)
    rig.settle_disk()
    rig.operate("member", "remove", member)
    rig.command("format", "--join", "--config", rig.data / f"node-{member}.toml")
    raw["state_bytes"] = rig.state_bytes()
    rig.enter("rejoin")
    with light_load(rig, raw):
        index, began = rig.patient_status(rig.leader())["commit"], time.monotonic()
        node.start(rig.log)
        rig.operate("member", "add", member, node.entry["peer"])
        rig.await_applied(node, index)
        raw["caught_up_s"] = since(began)
        wait_for("the promotion", lambda: rig.operate("member", "promote", member) is not None, rig.args.patience, 0.2)
        raw["voter_s"] = since(began)
    raw["received_bytes"] = rig.counter(node, "received_bytes")


def hour(rig, raw):
    args = rig.args
    # The load on all keys hits the hot ones too.
    wide_share = (1 - HOT_ACCESS_SHARE) / (1 - HOT_KEYS_SHARE)
    parts = {"hot": (round(rig.keys * HOT_KEYS_SHARE), 1 - wide_share), "all": (rig.keys, wide_share)}
    raw |= {"rate": args.rate, "round_secs": args.round_secs, "rounds": []}
    for nth in range(args.minutes):
        # A connection of loadgen that loses its node moves to the next one and stays there. After two kills all would be at one
        # node, so each round has new clients.
        rig.enter(f"round {nth + 1}")
        loads = {}
        for name, (keys, share) in parts.items():
            flags = [*paced(round(args.rate * share), 12), "--poisson", "--reads", READ_PERCENT, *existing(keys)]
            loads[name] = rig.begin_load(flags, 0, args.round_secs)
        time.sleep(args.round_secs / 3)
        node = rig.nodes[nth % len(rig.nodes)]
        figures = {"killed": node.entry["id"], "led": rig.leader() is node}
        raw["rounds"].append(figures)
        if len(rig.running()) < len(rig.nodes):
            raise Failure("a node has died")
        rig.end(node, signal.SIGKILL)
        figures["ready_s"] = round(rig.restart(node), 3)
        for name, load in loads.items():
            figures[name] = load.result()
            del figures[name]["series"]
    raw["digests"] = rig.digests()


def leases(args, record):
    flags = ["--workload", "k8s-leases", "--scale", args.leases_scale]
    record.raw |= {"door": args.leases_door, "scale": args.leases_scale}

    def renewals(rig):
        rig.enter("renewals")
        return rig.load(flags, args.warmup, args.turn_secs, args.leases_door, extra_secs=PATIENCE_SECS)

    with Rig(args, "large state", 3, args.objects, args.leases_memory) as large, record.watch(large):
        large.start()
        record.raw["fill"] = large.fill(OBJECT_BYTES, "objects/")
        large.checkpoint()
        with Rig(beside(args), "small state", 3, 0, "none") as small, record.watch(small):
            small.start()
            record.raw["turns"] = in_turns(args, {"small": lambda: renewals(small), "large": lambda: renewals(large)})


# The cells that share three nodes, in the order in which they run.
SHARED = {"difference": difference, "rot": rot, "backup": backup, "new": new, "hour": hour}

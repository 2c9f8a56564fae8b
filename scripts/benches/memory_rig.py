"""The clusters, loads and records of `scripts/bench memory`."""

import base64
import contextlib
import hashlib
import http.client
import json
import math
import signal
import subprocess
import tempfile
import threading
import time
import traceback
from concurrent.futures import Future
from pathlib import Path

import memory_report
from state_systems import SNAPSHOT_PATH, PATIENCE_SECS, VALUE_BYTES, Cluster, Failure, ask
from state_tools import DiskCanary, has_priority, output, say, without_paths

# What a key adds to the state besides its value.
KEY_OVERHEAD = 100
KEPT = "ops ops_per_s secs errors error_codes reconnects refused max_gap_ms gap_at_s p50_us p99_us p999_us max_us behind invalid"
KEPT += " partial stolen_percent server_cpu_us_per_op disk_write_bytes_per_s events_per_s series"
PAGE = 4096


def keys_of(gigabytes):
    return round(gigabytes * 1e9 / (VALUE_BYTES + KEY_OVERHEAD))


def bytes_of(size):
    """Reads a size as quorate does."""
    return int(size) if size.isdigit() else int(size[:-1]) << 10 * (1 + "KMGT".index(size[-1]))


def since(began):
    return round(time.monotonic() - began, 3)


def wait_for(what, holds, secs=PATIENCE_SECS, step=0.05):
    """Waits until `holds` returns something true, and returns that. A node that does not answer is asked again."""
    deadline, trouble = time.monotonic() + secs, ""
    while time.monotonic() < deadline:
        try:
            if found := holds():
                return found
            trouble = ""
        except OSError as error:
            trouble = f": {error}"
        time.sleep(step)
    raise Failure(f"waited {secs} s in vain for {what}{trouble}")


def in_background(work, *arguments):
    """Returns a future of the result. Unlike the threads of an executor, this one does not delay the end of the program."""
    future = Future()

    def run():
        try:
            future.set_result(work(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def kv(node, call, timeout=PATIENCE_SECS, **fields):
    """Calls etcd's JSON gateway, which has the same keys as the native door."""
    body = {name: base64.b64encode(value).decode() if isinstance(value, bytes) else value for name, value in fields.items()}
    return ask(node.entry["etcd"], f"/v3/kv/{call}", body, timeout)


class Load:
    """One process of loadgen."""

    def __init__(self, words, limit_secs):
        self.deadline = time.monotonic() + limit_secs
        self.out, self.errors = tempfile.TemporaryFile("w+"), tempfile.TemporaryFile("w+")
        self.child = subprocess.Popen(list(map(str, words)), stdout=self.out, stderr=self.errors)

    def result(self):
        try:
            code = self.child.wait(max(1, self.deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self.kill()
            raise Failure("loadgen has not finished in time") from None
        self.out.seek(0)
        self.errors.seek(0)
        text = self.out.read()
        # A run that was late or had errors still has its figures.
        if code not in (0, 1, 4, 5) or not text:
            raise Failure(f"loadgen has failed: {self.errors.read().strip()[-500:]}")
        result = json.loads(text)
        return {key: result[key] for key in KEPT.split() if key in result}

    def stop(self):
        """Ends the load early, and returns its figures so far."""
        self.child.send_signal(signal.SIGINT)
        self.deadline = time.monotonic() + PATIENCE_SECS
        result = self.result()
        result["partial"] = [note for note in result["partial"] if not note.startswith("it was ended after")]
        # loadgen counts the rest of its schedule as operations that have failed at once.
        unsent = result["error_codes"].pop("not sent at the end", 0)
        result["errors"] -= unsent
        return {key: value for key, value in result.items() if key not in ("p50_us", "p99_us", "p999_us", "series")}

    def kill(self):
        self.child.kill()
        self.child.wait(PATIENCE_SECS)


class Rig(Cluster):
    """A cluster with a memory budget, in a folder of its own. Leaving the `with` block ends it and removes its data."""

    def __init__(self, args, name, nodes, keys, memory):
        self.scratch = tempfile.TemporaryDirectory(prefix="quorate-memory.", dir=args.dir)
        super().__init__(f"quorate-{nodes}", keys, args, Path(self.scratch.name))
        self.name, self.budget, self.phase = name, None, "start"
        if memory != "none":
            self.settings["--memory"], self.budget = memory, bytes_of(memory)
        self.loads, self.seed = [], 0
        # The peak RSS of each process, by node and pid.
        self.peaks, self.peaks_lock = {}, threading.Lock()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        try:
            self.end_loads()
            self.close()
        finally:
            self.scratch.cleanup()
        self.settle_disk()

    def settle_disk(self):
        """Lets the file system free the space of removed files now, and not during the next measurement."""
        subprocess.run(["sync", "--file-system", self.args.dir], timeout=PATIENCE_SECS)

    def enter(self, phase):
        say(f"{self.name}: {phase}")
        self.phase = phase

    def note_peak(self, node):
        with self.peaks_lock, contextlib.suppress(Failure, OSError, ValueError):
            if not node.has_ended():
                process = node.entry["id"], node.entry["pid"]
                self.peaks[process] = max(self.peaks.get(process, 0), node.peak_rss())

    def reset_peaks(self):
        """Sets each VmHWM to the present RSS, so that a cell does not inherit the peak of the one before."""
        with self.peaks_lock:
            self.peaks = {}
            for node in self.nodes:
                if not node.has_ended():
                    Path(f"/proc/{node.entry['pid']}/clear_refs").write_text("5")

    def end(self, node, how):
        """Ends a node and returns the seconds that this took. Its peak RSS is noted for as long as it lives."""
        self.note_peak(node)
        ending = in_background(node.end, how)
        while not ending.done():
            self.note_peak(node)
            time.sleep(0.005)
        return round(ending.result(), 3)

    def status(self, node, timeout=5):
        return ask(node.entry["admin"], "/status", timeout=timeout)

    def patient_status(self, node):
        return wait_for(f"the status of node {node.entry['id']}", lambda: self.status(node), 60)

    def counter(self, node, name):
        """Returns a number of the node's checkpoints, or None if its build does not have it."""
        return self.patient_status(node)["checkpoint"].get(name)

    def state_bytes(self):
        return self.patient_status(self.leader())["disk"]["state_bytes"]

    def running(self):
        return [node for node in self.nodes if not node.has_ended()]

    def leader(self):
        def find():
            return next((node for node in self.running() if self.status(node)["leader"] == node.entry["id"]), None)

        return wait_for("a leader", find, 60)

    def follower(self):
        leader = self.leader()
        return next(node for node in self.nodes if node is not leader)

    def command(self, *words):
        """Runs a command of quorate, and returns what it has printed."""
        done = subprocess.run([f"{self.args.bin}/quorate", *map(str, words)], capture_output=True, text=True, timeout=120)
        if done.returncode:
            raise OSError(f"quorate {words[0]}: {done.stderr.strip()}")
        return done.stdout

    def operate(self, *words):
        return self.command(*words, "--admin", self.leader().entry["admin"])

    def heal(self):
        """Starts the nodes that a failed cell has left stopped, and checks that all nodes vote."""
        for node in self.nodes:
            if node.has_ended():
                self.restart(node)
        if sum(member["role"] == "voter" for member in self.patient_status(self.leader())["members"]) < len(self.nodes):
            raise Failure("an earlier cell has left a node without its vote")

    def await_applied(self, node, index):
        def has_applied():
            if node.has_ended():
                raise Failure(f"node {node.entry['id']} has died")
            return self.status(node)["applied"] >= index

        wait_for(f"node {node.entry['id']} to catch up", has_applied, self.args.patience)

    def checkpoint(self):
        """Asks for a checkpoint, and waits until all running nodes have it."""
        index = wait_for("a checkpoint to begin", lambda: ask(self.leader().entry["admin"], SNAPSHOT_PATH, {"now": True}))["index"]
        wait_for("the checkpoints", lambda: all(self.status(node)["snapshot"] >= index for node in self.running()))

    def compact(self):
        """Discards the history of all keys, and waits until the state has stopped shrinking."""
        leader = self.leader()
        revision = kv(leader, "put", key=b"compacted", value=b"")["header"]["revision"]
        kv(leader, "compaction", revision=revision, physical=True)
        sizes = []

        def is_steady():
            sizes.append(self.state_bytes())
            return len(sizes) > 3 and sizes[-1] >= sizes[-4]

        wait_for("the compaction", is_steady, step=0.5)

    def begin_load(self, flags, warmup, secs, target="native", extra_secs=0):
        # Each load has its own seed. Otherwise it would write the same keys as the load before.
        self.seed += 1
        # With a fixed rate, the client sends on time only if it has priority over the servers, whose cores it shares.
        words = ["chrt", "-f", "1"] if "--tick-us" in flags and has_priority() else []
        words += [f"{self.args.bin}/loadgen", "run", "--json", "--target", target, "--timeout-ms", 60_000, "--seed", self.seed]
        words += ["--servers", ",".join(node.entry[target] for node in self.running())]
        words += ["--pids", ",".join(str(node.entry["pid"]) for node in self.running())]
        load = Load([*words, "--warmup", warmup, "--secs", secs, *flags], warmup + secs + extra_secs + PATIENCE_SECS)
        self.loads = [other for other in self.loads if other.child.poll() is None] + [load]
        return load

    def load(self, *arguments, **options):
        return self.begin_load(*arguments, **options).result()

    def end_loads(self):
        for load in self.loads:
            load.kill()

    def create(self, keys, value_bytes=VALUE_BYTES, prefix="loadgen/k"):
        """Writes each key once. loadgen does that before its window, which is as short and calm as it can be."""
        flags = ["--keys", keys, "--value-size", value_bytes, "--prefix", prefix, "--conns", 16, "--depth", 128, "--rate", 10]
        self.load(flags, 0, 1, extra_secs=keys * value_bytes / 2e6)

    def fill(self, value_bytes=VALUE_BYTES, prefix="loadgen/k"):
        self.enter("fill")
        needed = self.keys * (value_bytes + KEY_OVERHEAD)
        room = wait_for("the room on the disk", lambda: self.status(self.leader())["disk"]["state_max_bytes"], 60)
        if needed > room:
            raise Failure(f"a node accepts only {room / 1e9:.1f} GB of state on this disk; the fill has {needed / 1e9:.1f} GB")
        began = time.monotonic()
        self.create(self.keys, value_bytes, prefix)
        return {"keys": self.keys, "secs": round(since(began) - 1, 2), "state_bytes": self.state_bytes()}

    def download(self, node):
        """Downloads a backup and discards it. Its last page has the index of the state and a hash of the data."""
        link = http.client.HTTPConnection(node.entry["admin"], timeout=self.args.patience)
        began, size, tail = time.monotonic(), 0, b""
        with contextlib.closing(link):
            link.request("GET", SNAPSHOT_PATH)
            answer = link.getresponse()
            if answer.status != 200:
                raise Failure(f"node {node.entry['id']} gives no backup: {answer.read(200).decode(errors='replace')}")
            first_byte_s, length = since(began), answer.length
            while chunk := answer.read(1 << 20):
                size, tail = size + len(chunk), (tail + chunk[-PAGE:])[-PAGE:]
                if since(began) > self.args.patience:
                    raise Failure(f"the backup of node {node.entry['id']} takes too long")
        if size != length:
            raise Failure(f"the backup of node {node.entry['id']} ends after {size} of {length} bytes")
        found = {"index": int.from_bytes(tail[32:40], "little"), "hash": tail[64:80].hex()}
        return {"node": node.entry["id"], "bytes": size, "first_byte_s": first_byte_s, "secs": since(began)} | found

    def digests(self):
        """Compares the whole state of all nodes, which must be idle. Also looks at the comparisons that they make themselves."""
        self.enter("digests")
        index = self.patient_status(self.leader())["commit"]
        for node in self.nodes:
            self.await_applied(node, index)
        downloads = [in_background(self.download, node) for node in self.nodes]
        backups = [download.result(2 * self.args.patience) for download in downloads]
        logs = [Path(self.log.name), *self.data.glob("*.log")]
        complaints = sum(log.read_text(errors="replace").count("replicas disagree") for log in logs)
        halted = [node.entry["id"] for node in self.nodes if self.patient_status(node)["halted"]]
        equal = len({backup["hash"] for backup in backups}) == 1 and not complaints and not halted
        if not equal and not complaints and not halted and len({backup["index"] for backup in backups}) > 1:
            equal = None  # States of different indices cannot be compared.
        return {"equal": equal, "complaints": complaints, "halted": halted, "backups": backups}


class Record:
    """The raw files of one cell. Leaving the `with` block saves them: a cell that fails keeps the figures that it has."""

    def __init__(self, args, name):
        self.args, self.name, self.began, self.lines = args, name, time.monotonic(), []
        program = Path(args.bin, "quorate")
        self.raw = {
            "cell": name,
            "command": args.command,
            "commit": args.commit,
            "date": time.strftime("%Y-%m-%d", time.gmtime()),
            "program": {
                "version": output(program, "--version").removeprefix("quorate "),
                "sha256": hashlib.sha256(program.read_bytes()).hexdigest(),
            },
            "clusters": {},
        }

    @property
    def passed(self):
        return "failed" not in self.raw

    def __enter__(self):
        say(f"cell {self.name}")
        return self

    def __exit__(self, kind, error, trace):
        if isinstance(error, Exception):
            if not isinstance(error, (Failure, OSError)):
                traceback.print_exception(kind, error, trace)
            say(f"cell {self.name} has failed: {error}")
            self.raw["failed"] = without_paths(error) or kind.__name__
        elif error:
            self.raw["failed"] = "it was interrupted"
        self.raw["took_s"] = since(self.began)
        fields = ",\n".join(f" {json.dumps(key)}: {json.dumps(value)}" for key, value in self.raw.items())
        (self.args.out / f"{self.name}.cell.json").write_text(f"{{\n{fields}\n}}\n")
        (self.args.out / f"{self.name}.status.jsonl").write_text("".join(json.dumps(line) + "\n" for line in self.lines))
        memory_report.write(self.args.out)
        say(f"cell {self.name} took {self.raw['took_s']:.0f} s")
        return isinstance(error, Exception)

    def sample(self, rig, over):
        while not over.wait(1 - since(self.began) % 1):
            for node in list(rig.nodes):
                rig.note_peak(node)
                line = {"at_s": round(since(self.began), 2), "cluster": rig.name, "phase": rig.phase, "node": node.entry["id"]}
                line |= {"disk_bytes": node.disk_bytes(), "peak_rss_bytes": rig.peaks.get((node.entry["id"], node.entry["pid"]))}
                try:
                    status = rig.status(node, timeout=0.3)
                    line |= {key: status[key] for key in ("leader", "applied", "base", "checkpoint")}
                    line["state_bytes"] = status["disk"]["state_bytes"]
                except OSError:
                    line["unanswered"] = True
                self.lines.append(line)

    @contextlib.contextmanager
    def watch(self, rig):
        """Notes the status of each node once a second, the peak RSS of each process, and the stalls of the disk."""
        rig.reset_peaks()
        over = threading.Event()
        sampler = in_background(self.sample, rig, over)
        canary = DiskCanary(rig.data.with_name("canary"), 0, math.inf)
        try:
            yield rig
            if len(rig.running()) < len(rig.nodes):
                raise Failure("a node has died")
        except Exception:
            say(rig.last_words())
            raise
        finally:
            over.set()
            rig.end_loads()
            for node in rig.nodes:
                rig.note_peak(node)
            with rig.peaks_lock:
                peaks = [{"node": node, "bytes": peak} for (node, _), peak in rig.peaks.items()]
            known = {"nodes": len(rig.nodes), "keys": rig.keys, "settings": rig.settings, "budget_bytes": rig.budget}
            self.raw["clusters"][rig.name] = known | {"peak_rss": peaks, "disk_stalls_ms": canary.stop()}
            sampler.result(PATIENCE_SECS)

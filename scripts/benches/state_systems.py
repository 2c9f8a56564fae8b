"""The servers that `scripts/bench memory` measures: how they start, end and show that they are ready."""

import base64
import http.client
import json
import os
import random
import select
import shutil
import signal
import socket
import struct
import subprocess
import time
from pathlib import Path

VALUE_BYTES = 1000
# A start or a stop that takes longer than this has failed.
PATIENCE_SECS = 300

# All nodes that a benchmark starts accept this admin token.
SNAPSHOT_PATH = "/snapshot?token=" + os.environ.setdefault("QUORATE_ADMIN_TOKEN", os.urandom(16).hex())


class Failure(Exception):
    pass


def ask(address, path, body=None, timeout=PATIENCE_SECS):
    """Sends one HTTP request and returns the JSON of its answer."""
    link = http.client.HTTPConnection(address, timeout=timeout)
    try:
        link.request("POST" if body else "GET", path, body and json.dumps(body))
        answer = link.getresponse()
        text = answer.read()
        if answer.status != 200:
            raise OSError(f"status {answer.status}: {text[:200]}")
        return json.loads(text)
    except http.client.HTTPException as error:
        raise OSError(error) from error
    finally:
        link.close()


def key_name(nth):
    """Returns the name that loadgen gives to this key."""
    return f"loadgen/k{nth:08}"


def probe_etcd(address, key):
    """Reads a key linearizably and writes it, through etcd's JSON gateway. quorate has that gateway too."""
    key = base64.b64encode(key.encode()).decode()
    found = ask(address, "/v3/kv/range", {"key": key}).get("kvs")
    if not found or len(base64.b64decode(found[0]["value"])) != VALUE_BYTES:
        raise Failure("a key of the fill is missing")
    ask(address, "/v3/kv/put", {"key": key, "value": found[0]["value"]})


def probe_zk(address, key):
    """Opens a session. Then it sends a sync, reads a key and writes it."""
    host, port = address.split(":")
    # ZooKeeper may accept a connection during its start and never respond on it. So the session waits until the server runs.
    with socket.create_connection((host, int(port)), 0.2) as link, link.makefile("rb") as answer:
        link.sendall(b"srvr")
        if b"Mode:" not in answer.read():
            raise OSError("the server does not serve yet")
    with socket.create_connection((host, int(port)), PATIENCE_SECS) as link, link.makefile("rb") as answers:

        def sized(data):
            return struct.pack(">i", len(data)) + data

        def exchange(frame):
            link.sendall(sized(frame))
            head = answers.read(4)
            if len(head) < 4:
                raise OSError("the server closed the connection")
            return answers.read(struct.unpack(">i", head)[0])

        def call(xid, kind, rest):
            answer = exchange(struct.pack(">ii", xid, kind) + sized(b"/" + key.encode()) + rest)
            if code := struct.unpack_from(">i", answer, 12)[0]:
                raise Failure(f"ZooKeeper answers with error {code}")

        exchange(struct.pack(">iqiq", 0, 0, 30000, 0) + sized(bytes(16)) + b"\0")
        sync, get_data, set_data = 9, 4, 5
        call(1, sync, b"")
        call(2, get_data, b"\0")
        call(3, set_data, sized(os.urandom(VALUE_BYTES)) + struct.pack(">i", -1))


class Node:
    """One server process. It starts again with the command line that it had at first."""

    def __init__(self, entry, folder):
        self.entry, self.folder, self.child = entry, folder, None
        pid = entry["pid"]
        # A signal that goes through this descriptor cannot reach a later owner of the pid.
        self.handle = os.pidfd_open(pid)
        self.program = os.readlink(f"/proc/{pid}/exe")
        self.words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
        self.cores = os.sched_getaffinity(pid)

    def peak_rss(self):
        lines = Path(f"/proc/{self.entry['pid']}/status").read_text().splitlines()
        peaks = [int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM")]
        if not peaks:
            raise Failure(f"node {self.entry['id']} has died")
        return peaks[0]

    def files(self):
        return [Path(folder, name) for folder, _, names in os.walk(self.folder) for name in names]

    def disk_bytes(self):
        total = 0
        for path in self.files():
            try:
                total += path.stat().st_blocks * 512
            except FileNotFoundError:
                pass
        return total

    def has_ended(self, wait_secs=0):
        return bool(select.select([self.handle], [], [], wait_secs)[0])

    def end(self, how):
        """Sends a signal and returns the seconds until the process has ended."""
        began = time.monotonic()
        if not self.has_ended():
            signal.pidfd_send_signal(self.handle, how)
        if not self.has_ended(PATIENCE_SECS):
            raise Failure(f"node {self.entry['id']} does not stop")
        if self.child:
            self.child.wait()
        return time.monotonic() - began

    def drop_cache(self):
        """Removes the node's files from the page cache, so that the next start reads the disk."""
        for path in filter(Path.is_file, self.files()):
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def start(self, log):
        self.child = subprocess.Popen(self.words, executable=self.program, stdout=log, stderr=log)
        os.sched_setaffinity(self.child.pid, self.cores)
        os.close(self.handle)
        self.handle, self.entry["pid"] = os.pidfd_open(self.child.pid), self.child.pid


class Cluster:
    """The nodes of one cell."""

    def __init__(self, system, keys, args, scratch):
        self.system, self.keys, self.args = system, keys, args
        self.is_quorate = system.startswith("quorate")
        self.target = {"etcd": "etcd", "zookeeper": "zk"}.get(system, "native")
        self.data, self.log = scratch / "data", (scratch / "servers.log").open("ab")
        self.file = self.data / "cluster.json"
        self.nodes, self.dev, self.locker, self.settings = [], None, None, {}

    def start(self):
        self.start_quorate() if self.is_quorate else self.start_peer()
        for entry in json.loads(self.file.read_text())["nodes"]:
            folder = self.data / f"node-{entry['id']}"
            self.nodes.append(Node(entry, folder if self.is_quorate else folder / "data"))

    def start_quorate(self):
        words = [f"{self.args.bin}/quorate", "dev", "--nodes", self.system[-1], "--data", self.data]
        words += ["--port-offset", str(self.args.port_offset)]
        if self.args.disk:
            self.settings["--disk"] = self.args.disk
        words += [word for setting in self.settings.items() for word in setting]
        self.dev = subprocess.Popen(words, stdout=self.log, stderr=self.log)
        deadline = time.monotonic() + PATIENCE_SECS
        while not self.file.exists():
            if self.dev.poll() is not None or time.monotonic() > deadline:
                raise Failure("quorate dev has not started its nodes")
            time.sleep(0.05)

    def start_peer(self):
        # The usual limits of the peers are too small for the larger states.
        if self.system == "zookeeper":
            self.settings = {"PEER_ZOO_HEAP": f"{max(2, 1 + 3 * self.keys // 1_000_000)}g"}
        else:
            if not shutil.which("vmtouch"):
                raise Failure("etcd's cells need vmtouch; install the package vmtouch")
            self.settings = {"PEER_ETCD_QUOTA": str(32 << 30)}
        for words in (["install", self.system], ["start", self.system, "--data", self.data]):
            if subprocess.run(["scripts/peers", *words], env=os.environ | self.settings).returncode:
                raise Failure(f"scripts/peers {words[0]} has failed")

    def lock_file_of_etcd(self):
        """Keeps etcd's file in the page cache. Some virtual machines evict idle pages although memory is free."""
        file = self.nodes[0].folder / "member/snap/db"
        subprocess.run(["vmtouch", "-q", "-m", "64G", "-t", file], check=False)
        self.locker = subprocess.Popen(["vmtouch", "-q", "-m", "64G", "-l", file])
        time.sleep(3)
        if self.locker.poll() is not None:
            raise Failure("cannot lock etcd's file in memory; raise ulimit -l")

    def unlock(self):
        if self.locker:
            self.locker.kill()
            self.locker.wait()

    def listing(self):
        """Writes a cluster.json with the present pids, and returns its path."""
        path = self.data.with_name("cluster.json")
        path.write_text(json.dumps({"nodes": [node.entry for node in self.nodes]}))
        return path

    def status(self, node):
        return ask(node.entry["admin"], "/status", timeout=0.5)

    def leader(self):
        if len(self.nodes) == 1:
            return self.nodes[0]
        leader = ask(self.nodes[0].entry["admin"], "/status")["leader"]
        return next((node for node in self.nodes if node.entry["id"] == leader), self.nodes[0])

    def restart(self, node):
        """Starts a node that has ended. Returns the seconds until it has answered a read and a write."""
        self.unlock()
        node.drop_cache()
        probe, door = (probe_zk, "zk") if self.system == "zookeeper" else (probe_etcd, "etcd")
        began = time.monotonic()
        node.start(self.log)
        while True:
            try:
                probe(node.entry[door], key_name(random.randrange(self.keys)))
                return time.monotonic() - began
            except OSError as error:
                if node.has_ended(0.02) or time.monotonic() - began > PATIENCE_SECS:
                    raise Failure(f"node {node.entry['id']} did not become ready: {error}") from error

    def last_words(self):
        logs = [Path(self.log.name), *self.data.glob("*.log"), *self.data.glob("*/server.log")]
        return "\n".join(line for log in logs for line in log.read_text(errors="replace").splitlines()[-5:])

    def close(self):
        self.unlock()
        for node in self.nodes:
            node.end(signal.SIGKILL)
        if self.dev:
            self.dev.terminate()
            self.dev.wait(PATIENCE_SECS)
        elif not self.nodes and (self.data / "nodes").exists():
            subprocess.run(["scripts/peers", "stop", self.system, "--data", self.data])
        self.log.close()

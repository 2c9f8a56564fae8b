"""Builds and runs the real clients that contend for locks. README.md describes them."""

import lzma
import os
import shutil
import subprocess
import threading
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(
    os.environ.get("QUORATE_PEERS")
    or Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "quorate-peers")
)
GO_CONTENDER = CACHE / "lock-contender"
JARS = CACHE / "interop-java-3.10.0-5.9.0"
CLASSES = CACHE / "lock-contender-classes"

# The listener that each client uses.
CLIENTS = {
    "mutex": "etcd",
    "lock": "etcd",
    "election": "etcd",
    "lock-new-lease": "etcd",
    "election-new-lease": "etcd",
    "curator": "zk",
    "consul": "consul",
    "native": "native",
}
TTL_SECONDS = 10
HOLD_MS = 20
LOCKS_PER_CLIENT = 2
CONTENDERS_PER_LOCK = 3


def now():
    return time.time_ns() // 1000


def build(clients):
    if set(clients) - {"curator", "native"}:
        subprocess.run(["go", "build", "-o", GO_CONTENDER, "."], cwd=HERE / "go", check=True)

    if "curator" in clients:
        if not (JARS / "lib").exists():
            download = Path(f"{JARS}.tmp")
            download.mkdir(parents=True, exist_ok=True)
            shutil.copy(HERE.parent / "java/pom.xml", download)
            subprocess.run(
                ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=lib"],
                cwd=download,
                check=True,
            )
            download.rename(JARS)
        subprocess.run(
            ["javac", "-d", CLASSES, "-cp", f"{JARS}/lib/*", HERE / "Contender.java"], check=True
        )


def command(client, native):
    if client == "native":
        return [native.resolve()]
    if client == "curator":
        return [
            "java",
            "-Xmx128m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            f"{CLASSES}:{JARS}/lib/*",
            "Contender",
        ]
    return [GO_CONTENDER, client]


class Client:
    """One process with several contenders. Its output goes to a raw file."""

    def __init__(self, name, native, addresses_of, results, work):
        """`native` is the example `contender`. `addresses_of` lists the addresses of a listener."""
        self.name = name
        self.listener = CLIENTS[name]
        self.locks = [
            f"{name}-{number}"
            for number in range(LOCKS_PER_CLIENT)
            for _ in range(CONTENDERS_PER_LOCK)
        ]
        self.log = work / f"{name}.log"
        self.acquisitions = 0
        self.stopped_at = None
        self.acquired_at = dict.fromkeys(self.locks, 0)

        endpoints = ",".join(addresses_of(self.listener))
        arguments = [endpoints, str(TTL_SECONDS), str(HOLD_MS), *self.locks]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(
                [*command(name, native), *arguments], stdout=subprocess.PIPE, stderr=log, text=True
            )
        self.recorder = threading.Thread(
            target=self.record, args=[results / f"{name}.txt.xz"], daemon=True
        )
        self.recorder.start()

    def record(self, path):
        began_at = {}
        with lzma.open(path, "wt", preset=2) as file:
            for line in self.process.stdout:
                file.write(line)
                at, number, event, *fields = line.split()
                if event == "acquired":
                    began_at[number] = self.acquired_at[self.locks[int(number)]] = int(at)
                elif event == "release" and int(fields[0]) >= began_at[number]:
                    self.acquisitions += 1

    def quiet_locks(self):
        return [lock for lock, at in self.acquired_at.items() if now() - at > 500_000]

    def check_running(self):
        if self.process.poll() is not None:
            raise RuntimeError(
                f"the client {self.name} has exited with status {self.process.returncode}; see {self.log}"
            )

    def stop(self):
        self.stopped_at = self.stopped_at or now()
        self.process.kill()
        self.recorder.join()

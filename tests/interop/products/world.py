"""Three nodes of quorate, and the processes of one product. All listen on loopback."""

import base64
import json
import os
import re
import signal
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

import packages

OFFSET = int(os.environ.get("PORT_OFFSET", 20000))
HERE = Path(__file__).resolve().parent


def http(url, body=None, method=None, headers=(), timeout=40, context=None):
    """Returns the text of the response. A body that is not bytes is sent as JSON."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(
        url, data, {"Content-Type": "application/json", **dict(headers)}, method=method
    )
    try:
        with urllib.request.urlopen(request, timeout=timeout, context=context) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{error.code} {' '.join(error.read().decode().split())}") from None


def until(condition, seconds=120, every=0.2):
    """Returns the first true result of the condition. An exception counts as false until the time
    is up."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
            reason = "the condition is still false"
        except (OSError, RuntimeError) as error:
            reason = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {seconds} s: {reason}")
        time.sleep(every)


class World:
    def __init__(self, quorate, directory):
        self.quorate, self.directory, self.data = quorate, directory, directory / "quorate"
        self.processes, self.next_port = {}, OFFSET + 1000

    def start(self):
        self.spawn(
            "quorate",
            self.quorate,
            "dev",
            "--nodes",
            3,
            "--data",
            self.data,
            "--port-offset",
            OFFSET,
        )
        until(lambda: "ready" in self.log("quorate"), 30)

    def stop(self):
        for name, process in reversed(self.processes.items()):
            process.send_signal(signal.SIGINT if name == "quorate" else signal.SIGKILL)
            process.wait()

    def port(self):
        self.next_port += 1
        return self.next_port

    def file(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def spawn(self, name, *command):
        with open(self.directory / f"{name}.log", "w") as log:
            self.processes[name] = subprocess.Popen(
                [str(word) for word in command],
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def count_in_logs(self, pattern):
        return sum(len(re.findall(pattern, self.log(name))) for name in self.processes)

    def nodes(self):
        return json.loads((self.data / "cluster.json").read_text())["nodes"]

    def addresses(self, door):
        return [node[door] for node in self.nodes()]

    def leader(self):
        peer = json.loads(self.ask("consul", "/v1/status/leader"))
        return next((node["id"] for node in self.nodes() if node["peer"] == peer), None)

    def make_leader(self, node):
        def leads():
            if self.leader() == node:
                return True
            command = [self.quorate, "transfer", str(node), "--cluster", self.data / "cluster.json"]
            if (done := subprocess.run(command, capture_output=True, text=True)).returncode:
                raise RuntimeError(done.stderr)

        until(leads, 30)

    def kill(self, node):
        os.kill(self.nodes()[node - 1]["pid"], signal.SIGKILL)

    def restart(self, node):
        subprocess.run(
            [self.quorate, "dev", "restart", str(node), "--data", self.data],
            check=True,
            stdout=subprocess.DEVNULL,
        )

    def connections(self):
        """Returns, for each process of the product that uses quorate, its number of connections to
        each node."""
        lines = subprocess.check_output(
            ["ss", "-Htnp", "state", "established"], text=True
        ).splitlines()
        counts = {}
        for name, process in self.processes.items():
            peers = [
                line.split()[3].replace("[::ffff:", "").replace("]", "")
                for line in lines
                if f"pid={process.pid}," in line
            ]
            found = [
                sum(peer in (node["zk"], node["etcd"], node["consul"]) for peer in peers)
                for node in self.nodes()
            ]
            if any(found):
                counts[name] = found
        return counts

    def ask(self, door, path, body=None, method=None):
        """Sends a request that is safe to repeat to one node after another, until one responds."""
        addresses = iter(self.addresses(door) * 1000)
        return until(
            lambda: http(f"http://{next(addresses)}{path}", body, method, timeout=5), 20, 0.01
        )

    def etcd_put(self, key, value):
        key, value = (base64.b64encode(text.encode()).decode() for text in (key, value))
        self.ask("etcd", "/v3/kv/put", {"key": key, "value": value})

    def consul_address(self):
        """Returns one address for a product that accepts only one: a client agent's, or with
        DIRECT=1 that of node 1."""
        if os.environ.get("DIRECT"):
            return self.addresses("consul")[0]
        port, servers = (
            self.port(),
            [f"-retry-join={address}" for address in self.addresses("consul")],
        )
        self.spawn(
            "agent",
            self.quorate,
            "consul",
            "agent",
            "-data-dir=agent",
            f"-http-port={port}",
            "-dns-port=-1",
            *servers,
        )
        address = f"127.0.0.1:{port}"
        until(lambda: http(f"http://{address}/v1/status/leader"), 10)
        return address

    def compile(self, jars, *sources):
        """Compiles Java files of this directory, and returns the command that runs a class."""
        options = [
            "-J-XX:TieredStopAtLevel=1",
            "-proc:none",
            "-d",
            self.directory / "classes",
            "-cp",
            jars,
        ]
        subprocess.run(
            [
                packages.need("javac", "a JDK, 25 or newer"),
                *options,
                *(HERE / name for name in sources),
            ],
            check=True,
        )
        return [*packages.JAVA, "-cp", f"{self.directory}/classes:{jars}"]

    def client(self, command, main, *arguments):
        """Starts a program that serves its operations over HTTP, as Operations.java does, and
        returns a function that calls one of its operations."""
        port = self.port()
        self.spawn("client", *command, main, port, *arguments)

        def call(operation, number=0):
            return http(f"http://127.0.0.1:{port}/{operation}?{number}", timeout=90)

        until(lambda: call("ready"))
        return call

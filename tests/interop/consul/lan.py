"""Hosts that are network namespaces on one bridge, and a server of ours on three of them. Needs
root and the command `ip`."""

import collections
import contextlib
import ctypes
import http.client
import json
import os
import shutil
import subprocess
import tempfile

CLONE_NEWNET = 0x40000000
SERVERS = 3
Answer = collections.namedtuple("Answer", "status body headers")


def ip(*words):
    subprocess.run(["ip", *words], check=True)


def enter(namespace):
    """Moves this thread into the network namespace."""
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


class Host:
    def __init__(self, lan, nth):
        self.space, self.cable, self.address = (
            "%s-%d" % (lan.tag, nth),
            "port%d" % nth,
            "10.77.0.%d" % nth,
        )
        self.switch, self.dir = lan.tag, os.path.join(lan.dir, str(nth))
        os.mkdir(self.dir)
        ip("netns", "add", self.space)
        ip(
            "-n",
            self.switch,
            "link",
            "add",
            self.cable,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            self.space,
        )
        ip("-n", self.switch, "link", "set", self.cable, "master", "bridge", "up")
        ip("-n", self.space, "addr", "add", self.address + "/24", "dev", "eth0")
        ip("-n", self.space, "link", "set", "eth0", "up")
        ip("-n", self.space, "link", "set", "lo", "up")

    def plug(self, is_in):
        ip("-n", self.switch, "link", "set", self.cable, "up" if is_in else "down")

    @contextlib.contextmanager
    def inside(self):
        with open("/proc/thread-self/ns/net") as own, open("/run/netns/" + self.space) as there:
            enter(there)
            try:
                yield
            finally:
                enter(own)

    def start(self, *command, **options):
        with self.inside(), open(os.path.join(self.dir, "log"), "a") as log:
            return subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self.dir, **options
            )

    def write(self, name, content):
        """Writes a value as JSON, and returns the file's path."""
        with open(os.path.join(self.dir, name), "w") as file:
            json.dump(content, file)
        return file.name

    def ask(self, request, body=None, token="", port=8500, at="127.0.0.1"):
        """Sends a request such as `GET /v1/kv/a` from this host. The status is 0 if nothing
        listens."""
        with (
            self.inside(),
            contextlib.closing(http.client.HTTPConnection(at, port, timeout=40)) as link,
        ):
            try:
                link.request(
                    *request.split(),
                    None if body is None else json.dumps(body),
                    {"X-Consul-Token": token},
                )
                response = link.getresponse()
            except ConnectionRefusedError:
                return Answer(0, None, {})
            text = response.read().decode()
        is_json = response.getheader("Content-Type") == "application/json" and text
        return Answer(response.status, json.loads(text) if is_json else text, response.headers)

    def must(self, *request, **options):
        answer = self.ask(*request, **options)
        assert answer.status == 200, (request, answer.status, answer.body)
        return answer.body


class Lan:
    """The first three hosts are servers."""

    def __init__(self, quorate, hosts, settings=()):
        self.tag, self.dir, self.running = "interop%d" % os.getpid(), tempfile.mkdtemp(), []
        self.quorate, self.settings = quorate, dict(settings)
        try:
            ip("netns", "add", self.tag)
            ip("-n", self.tag, "link", "add", "bridge", "type", "bridge")
            ip("-n", self.tag, "link", "set", "bridge", "up")
            self.hosts = [Host(self, nth + 1) for nth in range(SERVERS + hosts)]
            self.servers = self.hosts[:SERVERS]
            for name, text in [
                ("secret", "known to the three of this test"),
                ("more.toml", 'cores = 1\npin = "no"\ndisk = "300M"'),
            ]:
                with open(os.path.join(self.dir, name), "w") as file:
                    file.write(text)
            for server in self.servers:
                self.serve(server)
        except BaseException:
            self.end()
            raise

    def consul(self, host, *flags):
        """Starts `quorate consul agent`. The process becomes the host's `consul`."""
        host.consul = self.start(
            host,
            self.quorate,
            "consul",
            "agent",
            "-bind",
            host.address,
            "-data-dir",
            "data",
            *flags,
        )

    def serve_alone(self, host, *flags):
        self.consul(
            host, "-server", "-client", host.address, "-quorate-config", "../more.toml", *flags
        )

    def serve(self, server):
        members = ",".join(
            "%d=%s:8300" % (nth + 1, host.address) for nth, host in enumerate(self.servers)
        )
        file = server.write("server.json", self.settings)
        self.serve_alone(
            server, "-members", members, "-peer-secret", "../secret", "-config-file", file
        )

    def join(self, host, *flags):
        """Starts a client agent that knows only the first server."""
        self.consul(
            host, "-node", "app-" + host.address[-1], "-retry-join", self.servers[0].address, *flags
        )

    def start(self, host, *command, **options):
        process = host.start(*command, **options)
        self.running.append(process)
        return process

    def end(self):
        for process in self.running:
            process.kill()
            process.wait()
        for space in os.listdir("/run/netns"):
            if space == self.tag or space.startswith(self.tag + "-"):
                ip("netns", "delete", space)
        if not os.environ.get("KEEP"):
            shutil.rmtree(self.dir)


def kill(process):
    process.kill()
    process.wait()

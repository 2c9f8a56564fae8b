"""Hosts that are network namespaces on one bridge, and a server of ours on three of them. Needs root and the command `ip`."""

import contextlib
import ctypes
import os
import shutil
import subprocess
import tempfile

CLONE_NEWNET = 0x40000000
SERVERS = 3


def ip(*words):
    subprocess.run(["ip", *words], check=True)


def enter(namespace):
    """Moves this thread into the network namespace."""
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


class Host:
    def __init__(self, lan, nth):
        self.space, self.cable, self.address = "%s-%d" % (lan.tag, nth), "port%d" % nth, "10.77.0.%d" % nth
        self.switch, self.dir = lan.tag, os.path.join(lan.dir, str(nth))
        os.mkdir(self.dir)
        ip("netns", "add", self.space)
        ip("-n", self.switch, "link", "add", self.cable, "type", "veth", "peer", "name", "eth0", "netns", self.space)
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

    def start(self, *command):
        with self.inside(), open(os.path.join(self.dir, "log"), "a") as log:
            return subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self.dir)


class Lan:
    """The first three hosts are servers."""

    def __init__(self, quorate, hosts):
        self.tag, self.dir, self.running = "interop%d" % os.getpid(), tempfile.mkdtemp(), []
        try:
            ip("netns", "add", self.tag)
            ip("-n", self.tag, "link", "add", "bridge", "type", "bridge")
            ip("-n", self.tag, "link", "set", "bridge", "up")
            self.hosts = [Host(self, nth + 1) for nth in range(SERVERS + hosts)]
            self.serve(quorate)
        except BaseException:
            self.end()
            raise

    def serve(self, quorate):
        secret, more = os.path.join(self.dir, "secret"), os.path.join(self.dir, "more.toml")
        with open(secret, "w") as file:
            file.write("known to the three of this test")
        with open(more, "w") as file:
            file.write('cores = 1\npin = "no"\ndisk = "300M"\n')
        servers = self.hosts[:SERVERS]
        members = ",".join("%d=%s:8300" % (nth + 1, server.address) for nth, server in enumerate(servers))
        for server in servers:
            at = ["-bind", server.address, "-client", server.address, "-data-dir", os.path.join(server.dir, "data")]
            own = ["-members", members, "-peer-secret", secret, "-quorate-config", more]
            self.running.append(server.start(quorate, "consul", "agent", "-server", *at, *own))

    def start(self, host, *command):
        process = host.start(*command)
        self.running.append(process)
        return process

    def end(self):
        for process in self.running:
            process.kill()
            process.wait()
        for space in os.listdir("/run/netns"):
            if space == self.tag or space.startswith(self.tag + "-"):
                ip("netns", "delete", space)
        shutil.rmtree(self.dir)

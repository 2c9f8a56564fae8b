#!/usr/bin/env python3
"""Tests real clients against servers configured by ZooKeeper's own files: ensemble.py QUORATE

Three servers from `zoo.cfg`, `myid` and a JAAS file. kazoo logs in by SASL, and grows and shrinks
the ensemble; where ZKCLI names the command of zkCli, that does, too."""

import logging
import os
import shlex
import socket
import subprocess
import sys
import tempfile
import time

from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.protocol.states import KazooState
from kazoo.security import make_acl

logging.basicConfig(level=logging.CRITICAL)
PATIENCE = 60

JAAS = """Server {
  org.apache.zookeeper.server.auth.DigestLoginModule required
  user_super="admin" user_bob="secret";
};
Client { org.apache.zookeeper.server.auth.DigestLoginModule required username="super" password="admin"; };
"""


def free_ports(count):
    held = [socket.socket() for _ in range(count)]
    for one in held:
        one.bind(("127.0.0.1", 0))
    ports = [one.getsockname()[1] for one in held]
    for one in held:
        one.close()
    return ports


def eventually(check):
    until = time.time() + PATIENCE
    while time.time() < until:
        if check():
            return
        time.sleep(0.05)
    raise AssertionError(f"it did not come about in {PATIENCE} s")


class Ensemble:
    def __init__(self, quorate, root):
        self.quorate, self.root, self.processes = quorate, root, []
        clients, peers = free_ports(4), free_ports(4)
        self.clients = [f"127.0.0.1:{port}" for port in clients]
        self.lines = [
            f"server.{n + 1}=127.0.0.1:{peer}:{peer + 1};{clients[n]}"
            for n, peer in enumerate(peers)
        ]
        with open(f"{root}/jaas.conf", "w") as file:
            file.write(JAAS)

    def start(self, nth, count, *join):
        home = f"{self.root}/{nth + 1}"
        os.makedirs(home + "/data")
        with open(home + "/data/myid", "w") as file:
            file.write(f"{nth + 1}\n")
        with open(home + "/zoo.cfg", "w") as file:
            host, port = self.clients[nth].split(":")
            file.write(
                "\n".join(
                    [
                        "tickTime=2000",
                        "initLimit=10",
                        "syncLimit=5",
                        f"dataDir={home}/data",
                        f"clientPort={port}",
                        f"clientPortAddress={host}",
                        "reconfigEnabled=true",
                        "superUser=super",
                        "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
                        *self.lines[:count],
                    ]
                )
                + "\n"
            )
        subprocess.run(
            [self.quorate, "format", *join, "--zoo-cfg", home + "/zoo.cfg"],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        command = [
            self.quorate,
            "serve",
            "--zoo-cfg",
            home + "/zoo.cfg",
            "--zk-sasl",
            f"{self.root}/jaas.conf",
        ]
        with open(home + "/log", "w") as log:
            self.processes.append(subprocess.Popen(command, stdout=log, stderr=log))

    def client(self, user=None, password=None, at=None):
        options = {"mechanism": "DIGEST-MD5", "username": user, "password": password}
        client = KazooClient(
            hosts=at or ",".join(self.clients[:3]),
            timeout=20,
            sasl_options=options if user else None,
        )
        client.start(timeout=PATIENCE)
        return client

    def follower(self):
        """The id of a follower among the first three servers."""
        for nth, at in enumerate(self.clients[:3]):
            with socket.create_connection(at.split(":")) as asked:
                asked.sendall(b"srvr")
                if b"Mode: follower" in b"".join(iter(lambda: asked.recv(4096), b"")):
                    return str(nth + 1)
        raise AssertionError("there is no follower")

    def end(self):
        for process in self.processes:
            process.kill()
            process.wait()


def logins(ensemble):
    bob = ensemble.client("bob", "secret")
    bob.create("/bobs", b"1", acl=[make_acl("sasl", "bob", all=True)])
    assert bob.get("/bobs")[0] == b"1"
    nobody = ensemble.client()
    nobody.sync("/")
    try:
        nobody.get("/bobs")
        raise AssertionError("the node is bob's alone")
    except NoAuthError:
        pass
    # kazoo is connected before it logs in.
    wrong = ensemble.client("bob", "wrong")
    eventually(lambda: wrong.state == KazooState.LOST)
    boss = ensemble.client("super", "admin")
    boss.sync("/")
    boss.delete("/bobs")
    for client in (bob, nobody, boss):
        client.stop()


def members(ensemble):
    boss, heard = ensemble.client("super", "admin"), []
    boss.get("/zookeeper/config", watch=heard.append)
    ensemble.start(3, 4, "--join")
    data, stat = boss.reconfig(joining=ensemble.lines[3], leaving=None, new_members=None)
    assert b"server.4=" in data and data.endswith(b"version=%x" % stat.mzxid), data
    eventually(lambda: heard)
    fourth = ensemble.client("super", "admin", at=ensemble.clients[3])
    fourth.create("/by-the-fourth")
    leaves = ensemble.follower()
    if "ZKCLI" in os.environ:
        options = f"-Djava.security.auth.login.config={ensemble.root}/jaas.conf -Dzookeeper.fips-mode=false"
        java, *rest = shlex.split(os.environ["ZKCLI"])
        command = [java, *shlex.split(options), *rest, "-server", ensemble.clients[3]]
        said = subprocess.run(
            command,
            input=f"config\nreconfig -remove {leaves}\nconfig -c\nquit\n",
            text=True,
            capture_output=True,
            timeout=PATIENCE,
        )
        said = said.stdout + said.stderr
        assert "Committed new configuration:" in said and "Exception" not in said, said
    else:
        fourth.reconfig(joining=None, leaving=leaves, new_members=None)
    data, _ = fourth.get("/zookeeper/config")
    assert f"server.{leaves}=".encode() not in data and b"server.4=" in data, data
    fourth.create("/after")
    for client in (boss, fourth):
        client.stop()


def main():
    with tempfile.TemporaryDirectory() as root:
        ensemble = Ensemble(sys.argv[1], root)
        try:
            for nth in range(3):
                ensemble.start(nth, 3)
            for part in (logins, members):
                begin = time.time()
                part(ensemble)
                print(f"ensemble {part.__name__}: ok ({time.time() - begin:.1f} s)", flush=True)
        except BaseException:
            for nth in range(len(ensemble.processes)):
                with open(f"{root}/{nth + 1}/log") as log:
                    print(f"server {nth + 1}:\n{log.read()}", file=sys.stderr)
            raise
        finally:
            ensemble.end()


if __name__ == "__main__":
    main()

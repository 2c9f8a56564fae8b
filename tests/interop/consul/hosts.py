#!/usr/bin/env python3
"""Tests client hosts, simulated by network namespaces: hosts.py QUORATE [CHECK...]. Requires
root."""

import os
import sys
import time
import urllib.request

import consul
from checks import PATIENCE, check, eventually, run_all
from lan import Lan

HAPROXY = """
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
resolvers servers
%s
    accepted_payload_size 4096
    resolve_retries 3
    timeout resolve 300ms
    timeout retry 300ms
    hold valid 300ms
    hold obsolete 0s
frontend front
    bind 127.0.0.1:9000
    default_backend found
backend found
    server-template found 4 _web._tcp.service.consul resolvers servers resolve-prefer ipv4 init-addr none
"""


class World:
    """Two hosts, each with a program on its port 8000 that answers with the host's address."""

    def __init__(self, lan):
        self.lan, (*self.servers, self.a, self.b) = lan, lan.hosts
        self.clients = {}
        for host in (self.a, self.b):
            with open(os.path.join(host.dir, "name"), "w") as file:
                file.write(host.address)

    def client(self, host):
        """All hosts use the same server, which identifies them by source address."""
        if host not in self.clients:
            self.clients[host] = consul.Consul(host=self.servers[0].address, port=8500)
        return self.clients[host]

    def ask(self, host, question):
        with host.inside():
            return question(self.client(host))

    def healthy(self):
        """The addresses of the nodes with healthy instances, as seen from another host."""
        found = self.ask(
            self.servers[1], lambda client: client.health.service("web", passing=True)
        )[1]
        return sorted(entry["Node"]["Address"] for entry in found)

    def serve(self, host):
        return self.lan.start(host, sys.executable, "-m", "http.server", "8000")

    def register(self, host):
        probe = consul.Check.http("http://localhost:8000/", "500ms")
        assert self.ask(
            host, lambda client: client.agent.service.register("web", port=8000, check=probe)
        )


@check
def equal_ids(world):
    """The same ID on two hosts gives two services, and each check probes its own host."""
    eventually(lambda: has_leader(world))
    both = [world.a.address, world.b.address]
    for host in (world.a, world.b):
        world.register(host)
    assert world.healthy() == [], "no instance is healthy yet"
    serving = [world.serve(host) for host in (world.a, world.b)]
    eventually(lambda: world.healthy() == both)
    serving[1].kill()
    eventually(lambda: world.healthy() == both[:1])
    assert world.ask(world.a, lambda client: client.agent.service.deregister("web"))
    instances = world.ask(world.a, lambda client: client.catalog.service("web"))[1]
    assert [instance["Address"] for instance in instances] == both[1:], "only its own has gone"
    world.register(world.a)
    world.serve(world.b)
    eventually(lambda: world.healthy() == both)


def has_leader(world):
    try:
        return world.ask(world.servers[0], lambda client: client.status.leader())
    except OSError:
        return None


@check
def dead_host(world):
    """A disconnected host and its services turn critical after ten seconds, and recover when it
    reconnects."""
    both, began = [world.a.address, world.b.address], time.time()
    eventually(lambda: world.healthy() == both)
    status = lambda: world.ask(
        world.servers[2],
        lambda client: [
            found["Status"]
            for found in client.health.node("ip-" + world.b.address.replace(".", "-"))[1]
            if found["CheckID"] == "serfHealth"
        ],
    )
    eventually(lambda: status() == ["passing"])
    world.b.plug(False)
    began = time.time()
    eventually(lambda: status() == ["critical"])
    assert 5 < time.time() - began < 25, "after %.1f s" % (time.time() - began)
    assert world.healthy() == both[:1]
    world.b.plug(True)
    eventually(lambda: status() == ["passing"] and world.healthy() == both)


@check
def haproxy(world):
    """HAProxy finds the instances by SRV, and follows them."""
    servers = "".join("    nameserver %s %s:8600\n" % (s.cable, s.address) for s in world.servers)
    with open(os.path.join(world.a.dir, "haproxy.cfg"), "w") as file:
        file.write(HAPROXY % servers)
    world.lan.start(world.a, "haproxy", "-db", "-f", "haproxy.cfg")

    def answers():
        """The set of backends that respond to ten requests."""
        try:
            with world.a.inside():
                asked = [
                    urllib.request.urlopen("http://127.0.0.1:9000/name", timeout=PATIENCE)
                    for _ in range(10)
                ]
                return {answer.read().decode() for answer in asked}
        except OSError:
            return None

    eventually(lambda: answers() == {world.a.address, world.b.address})
    assert world.ask(world.b, lambda client: client.agent.service.maintenance("web", True))
    eventually(lambda: answers() == {world.a.address})
    assert world.ask(world.b, lambda client: client.agent.service.maintenance("web", False))
    eventually(lambda: answers() == {world.a.address, world.b.address})


if __name__ == "__main__":
    LAN = Lan(os.path.abspath(sys.argv[1]), hosts=2)
    WORLD = World(LAN)
    run_all("hosts", lambda: WORLD, sys.argv[2:], end=LAN.end)

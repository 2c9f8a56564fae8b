#!/usr/bin/env python3
"""Tests client agents and a second datacenter, in network namespaces: agents.py QUORATE [CHECK...].
Requires root."""

import os
import resource
import signal
import socket
import sys
import threading
import time

import dns.message
import dns.query
from checks import check, eventually, run_all
from lan import Lan, kill

NODE_ID = "11111111-2222-3333-4444-555555555555"


class World:
    """Three servers of dc1, agents on the hosts a and b, and the only server of dc2 on the host
    far."""

    def __init__(self, lan):
        self.lan = lan
        *_, self.a, self.b, self.far = self.lan.hosts
        self.configure(self.a, node_id=NODE_ID, node_meta={"rack": "7"})
        self.configure(self.b)
        self.lan.serve_alone(self.far, "-datacenter", "dc2")
        for host in (self.a, self.b):
            self.join(host)

    def configure(self, host, name="web", **keys):
        """The service is healthy unless the host has the file `broken`."""
        script = {"args": ["sh", "-c", "test ! -e broken || exit 2"], "interval": "1s"}
        host.write(
            "agent.json",
            {
                "enable_local_script_checks": True,
                "service": {"name": name, "port": 80, "check": script},
                **keys,
            },
        )

    def join(self, host):
        self.lan.join(host, "-config-file", "agent.json")

    def healthy(self, service="web", seen_from=None):
        answer = (seen_from or self.a).ask("GET /v1/health/service/%s?passing" % service)
        return (
            sorted(entry["Node"]["Node"] for entry in answer.body) if answer.status == 200 else None
        )

    def settle(self):
        eventually(lambda: self.healthy() == self.healthy(seen_from=self.b) == ["app-4", "app-5"])
        return self

    def resolve(self, name, send=dns.query.udp):
        with self.a.inside():
            response = send(dns.message.make_query(name, "A"), "127.0.0.1", port=8600, timeout=10)
        return sorted(record.address for records in response.answer for record in records)


@check
def files(world):
    """A script runs on its agent's host, and a reload replaces the files' services."""
    node = world.b.must("GET /v1/catalog/node/app-4")["Node"]
    assert (node["ID"], node["Address"], node["Meta"]["rack"]) == (NODE_ID, world.a.address, "7"), (
        node
    )
    own = world.a.must("GET /v1/agent/self")
    assert (own["Config"]["NodeName"], own["Stats"]["consul"]["server"]) == ("app-4", "false")
    assert {"app-4", "app-5"} < {member["Name"] for member in world.a.must("GET /v1/agent/members")}
    broken = world.b.write("broken", None)
    eventually(lambda: world.healthy() == ["app-4"])
    for send in (dns.query.udp, dns.query.tcp):
        eventually(lambda: world.resolve("web.service.consul", send) == [world.a.address])
    os.remove(broken)
    world.configure(world.b, "db")
    world.b.must("PUT /v1/agent/reload")
    eventually(lambda: (world.healthy("db"), world.healthy()) == (["app-5"], ["app-4"]))
    world.configure(world.b)
    world.b.consul.send_signal(signal.SIGHUP)
    eventually(lambda: world.healthy("db") == [])


@check
def registrations(world):
    """The agent probes its own loopback address. It keeps a registration over a restart, and
    repairs the catalog."""
    with world.b.inside():
        listener = socket.create_server(("127.0.0.1", 8000))
    world.b.must(
        "PUT /v1/agent/service/register",
        {"Name": "api", "Check": {"TCP": "127.0.0.1:8000", "Interval": "1s"}},
    )
    world.b.must("PUT /v1/agent/service/register", {"Name": "job", "Check": {"TTL": "1h"}})
    world.b.must("PUT /v1/agent/check/pass/service:job")
    eventually(lambda: world.healthy("api") == world.healthy("job") == ["app-5"])
    assert "api" not in world.a.must("GET /v1/agent/services")
    script = {"Name": "evil", "Args": ["true"], "Interval": "1s"}
    assert "Scripts are disabled" in world.b.ask("PUT /v1/agent/check/register", script).body

    kill(world.b.consul)
    world.a.must("PUT /v1/catalog/deregister", {"Node": "app-5", "ServiceID": "api"})
    world.a.must(
        "PUT /v1/catalog/register",
        {"Node": "app-5", "SkipNodeUpdate": True, "Service": {"Service": "stray"}},
    )
    world.join(world.b)
    eventually(lambda: (world.healthy("api"), world.healthy("stray")) == (["app-5"], []))
    listener.close()
    eventually(lambda: world.healthy("api") == [])
    for name in ("api", "job"):
        world.b.must("PUT /v1/agent/service/deregister/" + name)
    assert list(world.b.must("GET /v1/agent/services")) == ["web"]


@check
def name_is_taken(world):
    """Regression: an agent with another host's name removed that host's services, and its node when
    it left."""
    kill(world.far.consul)
    world.lan.consul(
        world.far,
        "-node",
        "app-4",
        "-retry-join",
        world.lan.servers[0].address,
        "-data-dir",
        "twin",
    )
    eventually(
        lambda: world.far.ask("PUT /v1/agent/service/register", {"Name": "twin"}).status == 500, 5
    )
    time.sleep(1)
    world.far.must("PUT /v1/agent/leave")
    assert (world.healthy(), world.healthy("twin")) == (["app-4", "app-5"], [])


@check
def crowd(world):
    """Regression: a thousand blocking queries took all connections that a server allows, so the
    agent's probe failed."""
    world.a.must("PUT /v1/kv/x", 1)
    request = (
        "GET /v1/kv/x?index=%s HTTP/1.1\r\n\r\n"
        % world.a.ask("GET /v1/kv/x").headers["X-Consul-Index"]
    )
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    with world.a.inside():
        waiters = [socket.create_connection(("127.0.0.1", 8500)) for _ in range(1010)]
    for waiter in waiters:
        waiter.sendall(request.encode())
        # A burst could fill the listen queue of the server, which would make the agent try another.
        time.sleep(0.003)
    time.sleep(3)
    with open(os.path.join(world.a.dir, "log")) as log:
        assert log.read().count("using the server") == 1


@check
def skip_node_update(world):
    """As in Consul, the flag keeps a known node as it is, and does not keep an unknown one from
    being created."""
    for address in ("10.0.0.1", "10.0.0.2"):
        world.a.must(
            "PUT /v1/catalog/register",
            {"Node": "outside", "Address": address, "SkipNodeUpdate": True},
        )
        assert world.a.must("GET /v1/catalog/node/outside")["Node"]["Address"] == "10.0.0.1"


@check
def datacenters(world):
    """Requests, names and prepared queries reach the other cluster."""
    assert world.a.must("GET /v1/catalog/datacenters") == ["dc1", "dc2"]
    world.a.must(
        "PUT /v1/catalog/register?dc=dc2",
        {"Node": "remote", "Address": "10.2.0.1", "Service": {"Service": "mail"}},
    )
    world.a.must("PUT /v1/kv/where?dc=dc2", "far")
    assert (
        world.far.must("GET /v1/kv/where", at=world.far.address)
        and world.a.ask("GET /v1/kv/where").status == 404
    )
    index = world.a.ask("GET /v1/kv/where?dc=dc2").headers["X-Consul-Index"]
    threading.Timer(0.3, world.b.must, ["PUT /v1/kv/where?dc=dc2", "later"]).start()
    assert world.a.must("GET /v1/kv/where?dc=dc2&raw&index=" + index) == '"later"'
    assert world.a.ask("GET /v1/kv/where?dc=dc3")[:2] == (500, "No path to datacenter")
    eventually(
        lambda: (
            (world.resolve("mail.service.dc2.consul"), world.resolve("mail.service.consul"))
            == (["10.2.0.1"], [])
        )
    )

    world.a.must(
        "POST /v1/query",
        {"Name": "any", "Service": {"Service": "mail", "Failover": {"Datacenters": ["dc2"]}}},
    )
    found = world.a.must("GET /v1/query/any/execute")
    assert (found["Datacenter"], found["Failovers"], found["Nodes"][0]["Node"]["Node"]) == (
        "dc2",
        1,
        "remote",
    ), found
    eventually(lambda: world.resolve("any.query.consul") == ["10.2.0.1"])
    kill(world.far.consul)
    assert world.a.ask("GET /v1/kv/where?dc=dc2").status == 500
    assert world.a.must("GET /v1/query/any/execute")["Nodes"] in ([], None)


@check
def servers_fail(world):
    """A session and a blocking query outlast the loss of each server. One is unplugged, so its
    connections just fall silent."""
    session = world.a.must("PUT /v1/session/create", {"TTL": "20s"})["ID"]
    assert world.a.must("PUT /v1/kv/lock?acquire=" + session, 0)
    index, woken = world.b.ask("GET /v1/kv/lock").headers["X-Consul-Index"], []
    waiter = threading.Thread(
        target=lambda: woken.append(world.b.ask("GET /v1/kv/lock?raw&index=" + index))
    )
    waiter.start()
    for server in world.lan.servers:
        is_unplugged = server is world.lan.servers[1]
        server.plug(False) if is_unplugged else kill(server.consul)
        eventually(lambda: world.a.ask("PUT /v1/session/renew/" + session).status == 200, 10)
        eventually(lambda: world.healthy(seen_from=world.b), 10)
        server.plug(True) if is_unplugged else world.lan.serve(server)
        eventually(lambda: server.ask("GET /v1/kv/lock", at=server.address).status == 200)
    assert world.a.must("PUT /v1/kv/lock?acquire=" + session, 1)
    waiter.join()
    assert woken[0][:2] == (200, "1"), woken


@check
def no_server(world):
    """Names and stale reads come from the cache, other requests fail, and a registration reaches
    the catalog later."""
    stale = "GET /v1/health/service/web?stale"
    eventually(lambda: len(world.resolve("web.service.consul")) == 2)
    before = world.a.must(stale), [world.a.address, world.b.address]
    for server in world.lan.servers:
        kill(server.consul)
    answer = world.a.ask(stale)
    assert (answer.body, world.resolve("WEB.service.consul")) == before and answer.headers[
        "X-Cache"
    ] == "HIT"
    assert world.a.ask("GET /v1/health/service/web")[:2] == (500, "No known Consul servers")
    world.a.must("PUT /v1/agent/service/register", {"Name": "late"})
    for server in world.lan.servers:
        world.lan.serve(server)
    eventually(lambda: world.healthy("late") == ["app-4"])


@check
def agent_dies_or_leaves(world):
    """The servers notice a dead agent after ten seconds, and end its sessions. An agent that leaves
    takes its node along."""
    session = world.b.must("PUT /v1/session/create", {})["ID"]
    kill(world.b.consul)
    began = time.time()
    eventually(lambda: world.healthy() == ["app-4"])
    assert 5 < time.time() - began < 20, "after %.1f s" % (time.time() - began)
    assert world.a.must("GET /v1/session/info/" + session) == []
    world.join(world.b)
    world.settle().b.must("PUT /v1/agent/leave")
    assert world.b.consul.wait(10) == 0 and world.a.must("GET /v1/catalog/node/app-5") is None


if __name__ == "__main__":
    LANS = []

    def end():
        while LANS:
            LANS.pop().end()

    def new_world():
        end()
        LANS.append(
            Lan(os.path.abspath(sys.argv[1]), hosts=3, settings={"datacenters": ["dc2=10.77.0.6"]})
        )
        return World(LANS[0]).settle()

    run_all("agents", new_world, sys.argv[2:], end=end)

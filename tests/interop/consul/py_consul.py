#!/usr/bin/env python3
"""py-consul as programs use it: py_consul.py HOST:PORT[,HOST:PORT...] [CHECK...]"""

import base64
import sys
import threading
import time
import uuid

import consul
from checks import check, eventually, fails, run_all


class World:
    def __init__(self):
        self.scope = "interop-" + uuid.uuid4().hex

    def client(self, nth=0):
        host, port = HOSTS[nth % len(HOSTS)].rsplit(":", 1)
        return consul.Consul(host=host, port=int(port))


@check
def keys(world):
    """Put, compare-and-set, list, blocking get and delete."""
    c, key = world.client(), world.scope + "/a b/ü"
    index, nothing = c.kv.get(key)
    assert nothing is None
    found = []
    waiter = threading.Thread(
        target=lambda: found.append(world.client(1).kv.get(key, index=index, wait="20s"))
    )
    waiter.start()
    assert c.kv.put(key, b"\x00\xff", flags=2**64 - 1)
    waiter.join()
    assert found[0][1]["Value"] == b"\x00\xff" and found[0][1]["Flags"] == 2**64 - 1, found
    index = found[0][1]["ModifyIndex"]
    assert (
        c.kv.put(key, "1", cas=index)
        and not c.kv.put(key, "2", cas=index)
        and not c.kv.put(key, "2", cas=0)
    )
    assert c.kv.put(world.scope + "/empty", None)
    assert c.kv.get(world.scope + "/", keys=True, separator="/")[1] == [
        world.scope + "/a b/",
        world.scope + "/empty",
    ]
    values = [
        pair["Value"] for pair in c.kv.get(world.scope, recurse=True, consistency="consistent")[1]
    ]
    assert values == [b"1", None], values
    assert c.kv.delete(world.scope, recurse=True) and c.kv.get(world.scope, recurse=True)[1] is None


@check
def transactions(world):
    c = world.client()
    value = base64.b64encode(b"1").decode()
    steps = [
        {"KV": {"Verb": "set", "Key": world.scope, "Value": value}},
        {"KV": {"Verb": "get", "Key": world.scope}},
    ]
    results = c.txn.put(steps)["Results"]
    assert results[1]["KV"]["Value"] == value, results
    wrong = [{"KV": {"Verb": "check-not-exists", "Key": world.scope}}]
    assert "409" in str(fails(consul.ConsulException, lambda: c.txn.put(wrong)))
    c.kv.delete(world.scope)


@check
def locks(world):
    """Two sessions compete for a lock."""
    c, other = world.client(), world.client(1)
    mine, theirs = [
        client.session.create(world.scope, ttl=10, lock_delay=0) for client in (c, other)
    ]
    assert c.kv.put(world.scope, "mine", acquire=mine) and not other.kv.put(
        world.scope, "theirs", acquire=theirs
    )
    assert (
        c.session.renew(mine)["ID"] == mine and other.session.info(mine)[1]["Name"] == world.scope
    )
    assert {mine, theirs} <= {session["ID"] for session in c.session.list()[1]}
    assert c.kv.put(world.scope, "done", release=mine) and other.kv.put(
        world.scope, "theirs", acquire=theirs
    )
    assert c.session.destroy(mine) and other.session.destroy(theirs)
    assert "Session" not in c.kv.get(world.scope)[1]
    fails(consul.NotFound, lambda: c.session.renew(mine))
    fails(consul.ConsulException, lambda: c.kv.put(world.scope, "mine", acquire=mine))
    c.kv.delete(world.scope)


@check
def services(world):
    """A service is registered, updated, discovered, put into maintenance and deregistered."""
    c, other, name = world.client(), world.client(1), world.scope
    ttl = consul.Check.ttl("10s")
    assert c.agent.service.register(
        name, service_id=name + "/1", port=80, tags=["a", "b"], check=ttl, meta={"k": "v"}
    )

    def healthy(**options):
        return [
            entry["Service"]["ID"]
            for entry in other.health.service(name, passing=True, **options)[1]
        ]

    assert healthy() == [] and c.agent.checks()["service:" + name + "/1"]["Status"] == "critical"
    assert c.agent.check.ttl_pass("service:" + name + "/1", "fine")
    assert healthy(tag=["a", "b"]) == [name + "/1"] and healthy(tag="c") == []
    assert healthy(filter_expr='Service.Meta.k == "v"') == [name + "/1"]
    assert c.agent.services()[name + "/1"]["Tags"] == ["a", "b"]
    assert c.agent.service_definition(name + "/1")["Port"] == 80
    query = c.query.create(name, name=name, onlypassing=True)["ID"]
    assert [node["Service"]["ID"] for node in other.query.execute(name)["Nodes"]] == [name + "/1"]
    assert c.query.delete(query)
    assert c.agent.service.maintenance(name + "/1", True, "a new disk") and healthy() == []
    assert c.agent.service.maintenance(name + "/1", False) and healthy() == [name + "/1"]
    index, _ = other.health.service(name)
    assert c.agent.service.deregister(name + "/1")
    assert eventually(lambda: other.health.service(name, index=index, wait="5s"))[1] == []


@check
def catalog(world):
    """Nodes that have no agent."""
    c, node = world.client(), world.scope
    service, health = {"service": node, "port": 1}, {"name": "up", "status": "passing"}
    assert c.catalog.register(node, "192.0.2.1", service=service, check=health)
    assert node in [found["Node"] for found in c.catalog.nodes()[1]]
    assert c.catalog.services()[1][node] == [] and c.catalog.service(node)[1][0]["ServicePort"] == 1
    assert c.health.node(node)[1][0]["Status"] == "passing"
    assert c.catalog.deregister(node) and c.catalog.node(node)[1] is None


@check
def events_and_status(world):
    c = world.client()
    assert c.event.fire(world.scope, "payload")["Name"] == world.scope
    assert (
        eventually(lambda: world.client(1).event.list(world.scope)[1])[0]["Payload"] == b"payload"
    )
    assert c.status.leader() in c.status.peers()
    config = c.agent.self()["Config"]
    assert config["Datacenter"] in c.catalog.datacenters() and len(c.agent.members()) == len(HOSTS)
    assert c.operator.autopilot_health()["Healthy"]
    assert c.snapshot.save()[:2] == b"\x1f\x8b"


if __name__ == "__main__":
    HOSTS = sys.argv[1].split(",")
    run_all("py-consul", World, sys.argv[2:])

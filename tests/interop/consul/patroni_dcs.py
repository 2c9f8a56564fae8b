#!/usr/bin/env python3
"""Tests Patroni's use of Consul, without PostgreSQL: patroni_dcs.py HOST:PORT[,HOST:PORT...]
[CHECK...]"""

import http.server
import json
import logging
import sys
import threading
import time
import uuid

import cluster
from checks import PATIENCE, LeftOut, check, eventually, run_all
from patroni.dcs import get_dcs
from patroni.dcs.consul import Consul

logging.basicConfig(level=logging.CRITICAL)

# The leader lock's TTL in seconds: the minimum that Consul allows. Real clusters use 30.
TTL = 20


class World:
    """The nodes of one PostgreSQL cluster, as their Patronis see it."""

    def __init__(self):
        self.scope = "interop-" + uuid.uuid4().hex

    def node(self, name, host=None, scope=None):
        dcs = get_dcs(
            {
                "scope": scope or self.scope,
                "name": name,
                "ttl": TTL,
                "loop_wait": 1,
                "retry_timeout": 10,
                "consul": {
                    "host": host or HOSTS[ord(name[0]) % len(HOSTS)],
                    "register_service": True,
                },
            }
        )
        assert isinstance(dcs, Consul)
        dcs.watch(None, 0)  # The first watch returns at once, because Patroni has just set its TTL.
        return dcs


def member(dcs, role="replica", api="http://127.0.0.1/patroni"):
    dcs.get_cluster()
    data = {
        "conn_url": "postgres://127.0.0.1:5432/x",
        "api_url": api,
        "state": "running",
        "role": role,
    }
    assert dcs.touch_member(data)


def leader_of(dcs):
    return dcs.get_cluster().leader


@check
def bootstrap(world):
    """Two nodes race to initialize a cluster; the second finds what the first wrote."""
    a, b = world.node("a"), world.node("b")
    assert a.get_cluster().is_empty()
    assert a.initialize(create_new=True) and not b.initialize(create_new=True)
    assert a.initialize(create_new=False, sysid="7000000000000000001")
    assert a.set_config_value(json.dumps({"ttl": TTL}))
    assert a.take_leader()
    member(a, "primary"), member(b)
    found = b.get_cluster()
    assert (
        found.initialize == "7000000000000000001"
        and found.leader.name == "a"
        and len(found.members) == 2
    )
    assert found.config.data == {"ttl": TTL} and found.leader.member.data["role"] == "primary"
    assert a.cancel_initialization() and not b.get_cluster().initialize
    assert a.delete_cluster() and b.get_cluster().is_empty()


@check
def leader_lock(world):
    """A renewed lock outlives its TTL. A lock that is not renewed is lost, and can be acquired
    again."""
    a, b = world.node("a"), world.node("b")
    silent, rival = [world.node(name, scope=world.scope + "-2") for name in ("silent", "rival")]
    for holder, other in ((a, b), (silent, rival)):
        member(holder), member(other)
        assert holder.attempt_to_acquire_leader() and not other.attempt_to_acquire_leader()
    began = time.time()
    while not (is_free := rival.get_cluster().is_unlocked()) or time.time() < began + 1.2 * TTL:
        assert time.time() < began + 2 * TTL + PATIENCE, "the lock of a leader that is silent stays"
        assert time.time() > began + TTL - 1 or not is_free, "it ended early"
        assert a.update_leader(a.get_cluster(), 1000) and not b.attempt_to_acquire_leader()
        b.touch_member({"state": "running"}), rival.touch_member({"state": "running"})
        rival.watch(None, 0.5)
    assert leader_of(b).name == "a" and b.get_cluster().status.last_lsn == 1000
    assert rival.attempt_to_acquire_leader() and not silent.attempt_to_acquire_leader()
    assert rival.delete_leader(leader_of(rival), 2000)
    assert silent.attempt_to_acquire_leader() and leader_of(rival).name == "silent"
    assert silent.update_leader(silent.get_cluster(), 3000)


@check
def failover_and_config(world):
    """An update succeeds only with the key's latest version."""
    a, b = world.node("a"), world.node("b")
    assert a.set_config_value('{"n": 1}')
    old = b.get_cluster().config
    assert b.set_config_value('{"n": 2}', old.version)
    assert not a.set_config_value('{"n": 3}', old.version), "it has changed since"
    assert a.get_cluster().config.data == {"n": 2}
    assert a.manual_failover("a", "b")
    asked = b.get_cluster().failover
    assert (asked.leader, asked.candidate) == ("a", "b")
    assert b.manual_failover("", "", version=asked.version) and not a.get_cluster().failover
    assert a.write_sync_state("a", ["b"], 1, version=None) and b.get_cluster().sync.leader == "a"
    assert (
        b.delete_sync_state(version=b.get_cluster().sync.version) and a.get_cluster().sync.is_empty
    )
    assert a.set_history_value('[[1, 100, "why"]]') and b.get_cluster().history


@check
def watch(world):
    """A node sleeps until the leader's key changes, and no longer."""
    a, b = world.node("a"), world.node("b")
    assert a.attempt_to_acquire_leader()
    version = leader_of(b).version
    began = time.time()
    assert not b.watch(version, 2) and 1.9 < time.time() - began < 4, "nothing has happened"
    threading.Timer(0.5, lambda: a.delete_leader(leader_of(a))).start()
    began = time.time()
    assert b.watch(version, PATIENCE) and time.time() - began < PATIENCE / 2
    assert b.get_cluster().is_unlocked()


class Api(http.server.BaseHTTPRequestHandler):
    """A stand-in for Patroni's REST API, which reports the role `primary`."""

    def do_GET(self):
        self.send_response(200 if self.path == "/primary" else 503)
        self.end_headers()

    def log_message(self, *_):
        pass


@check
def service(world):
    """Nodes register as a service whose check probes their API. The primary has the tag
    `primary`."""
    api = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Api)
    threading.Thread(target=api.serve_forever, daemon=True).start()
    a = world.node("a")
    member(a, "primary", "http://127.0.0.1:%d/patroni" % api.server_port)
    found = eventually(
        lambda: a._client.health.service(world.scope, passing=True, tag="primary")[1]
    )
    assert (found[0]["Service"]["ID"], found[0]["Service"]["Port"]) == (world.scope + "/a", 5432)
    assert a.touch_member({**a.get_cluster().members[0].data, "state": "stopped"})
    assert a._client.catalog.service(world.scope)[1] == []


@check
def killed(world):
    """The lock keeps its holder when the Consul leader dies, and when the server that both nodes
    use dies."""
    if not cluster.is_known():
        raise LeftOut("no CLUSTER names the servers")
    with_leader = world.node("a")._client.status.leader()
    victims = sorted(cluster.servers(), key=lambda server: server["peer"] != with_leader)[:2]
    a, b = [world.node(name, victims[1]["consul"]) for name in ("a", "b")]
    member(a), member(b)
    assert a.attempt_to_acquire_leader()
    session = leader_of(b).session
    for victim in victims:
        restart = cluster.kill(victim)
        if victim is victims[1]:
            restart()
        assert a.update_leader(a.get_cluster(), 1) and not b.attempt_to_acquire_leader()
        assert leader_of(b).session == session, "it is another lock now"
        if victim is victims[0]:
            restart()
    assert a.delete_leader(leader_of(a)) and b.attempt_to_acquire_leader()


if __name__ == "__main__":
    HOSTS = sys.argv[1].split(",")
    run_all("patroni", World, sys.argv[2:])

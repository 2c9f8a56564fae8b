#!/usr/bin/env python3
"""Tests Patroni's use of etcd, without PostgreSQL: patroni_dcs.py HOST:PORT[,HOST:PORT...]
[CHECK...]"""

import json
import logging
import sys
import time
import urllib.request
import uuid

from patroni.dcs import get_dcs
from patroni.dcs.etcd3 import Etcd3

from checks import PATIENCE, check, eventually, run_all

logging.basicConfig(level=logging.CRITICAL)

# The leader lock's TTL in seconds. Real clusters use 30.
TTL = 5


class World:
    """The nodes of one PostgreSQL cluster, as their Patronis see it."""

    def __init__(self):
        self.scope = "interop-" + uuid.uuid4().hex
        request = urllib.request.Request("http://%s/v3/maintenance/status" % HOSTS[0], b"{}")
        urllib.request.urlopen(request, timeout=PATIENCE).close()

    def node(self, name):
        dcs = get_dcs(
            {
                "scope": self.scope,
                "name": name,
                "ttl": TTL,
                "loop_wait": 1,
                "retry_timeout": 5,
                "etcd3": {"hosts": ",".join(HOSTS)},
            }
        )
        assert isinstance(dcs, Etcd3)
        return dcs


def member(dcs, role="replica"):
    data = {
        "conn_url": "postgres://127.0.0.1/x",
        "api_url": "http://127.0.0.1/patroni",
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
    cluster = eventually(lambda: (c := b.get_cluster()) and len(c.members) == 2 and c.leader and c)
    assert cluster.initialize == "7000000000000000001" and cluster.leader.name == "a"
    assert cluster.config.data == {"ttl": TTL}
    assert cluster.leader.member.data["role"] == "primary"
    assert a.cancel_initialization() and eventually(lambda: not b.get_cluster().initialize)
    assert a.delete_cluster() and eventually(lambda: b.get_cluster().is_empty())


@check
def leader_lock(world):
    """The lock is acquired, held beyond its TTL, released, and acquired by another node."""
    a, b = world.node("a"), world.node("b")
    member(a), member(b)
    assert a.attempt_to_acquire_leader() and not b.attempt_to_acquire_leader()
    kept = time.time() + 1.5 * TTL
    while time.time() < kept:
        assert a.update_leader(a.get_cluster(), 1000)
        b.touch_member({"state": "running"})
        assert not b.attempt_to_acquire_leader()
        time.sleep(1)
    cluster = eventually(lambda: (c := b.get_cluster()) and c.status.last_lsn == 1000 and c)
    assert cluster.leader.name == "a"
    assert not b.delete_leader(b.get_cluster().leader), "only its owner gives it back"
    assert a.delete_leader(a.get_cluster().leader, 2000)
    eventually(lambda: b.get_cluster().is_unlocked())
    assert b.attempt_to_acquire_leader() and not a.attempt_to_acquire_leader()


@check
def leader_lost(world):
    """An unresponsive leader loses the lock when its lease expires, and the other nodes wake."""
    a, b = world.node("a"), world.node("b")
    member(a), member(b)
    assert a.attempt_to_acquire_leader()
    eventually(lambda: leader_of(b))
    b.event.clear()
    began = time.time()
    while not b.get_cluster().is_unlocked():
        assert time.time() < began + PATIENCE, "the lock stays"
        b.watch(None, 5)
        b.refresh_lease()
    assert time.time() - began > TTL - 1, "it ended early"
    assert b.attempt_to_acquire_leader()
    assert not a.attempt_to_acquire_leader(), (
        "the old leader finds its lease gone, and the lock taken"
    )
    assert eventually(lambda: leader_of(a)).name == "b"
    assert b.update_leader(b.get_cluster(), 3000)


@check
def lost_lease(world):
    """A leader whose lease has vanished reacquires its lock with a new lease, in one nested
    transaction."""
    a, b = world.node("a"), world.node("b")
    member(a)
    assert a.attempt_to_acquire_leader()
    old = leader_of(a).session
    a._client.call_rpc("/lease/revoke", {"ID": old})
    eventually(lambda: b.get_cluster().is_unlocked())
    stale = type("Stale", (), {"session": old})
    assert a._update_leader(stale)
    assert eventually(lambda: leader_of(b)).session != old
    assert not b._update_leader(stale), "another may not take it so"


@check
def failover_and_config(world):
    """An update succeeds only with the key's latest version."""
    a, b = world.node("a"), world.node("b")
    assert a.set_config_value('{"n": 1}')
    old = eventually(lambda: b.get_cluster().config)
    assert b.set_config_value('{"n": 2}', old.version)
    assert not a.set_config_value('{"n": 3}', old.version), "it has changed since"
    assert eventually(lambda: (c := a.get_cluster().config) and c.data == {"n": 2} and c)
    assert a.manual_failover("a", "b")
    asked = eventually(lambda: b.get_cluster().failover)
    assert (asked.leader, asked.candidate) == ("a", "b")
    assert b.manual_failover("", "", version=asked.version)
    eventually(lambda: not a.get_cluster().failover)
    state = a.write_sync_state("a", ["b"], 1, version=None)
    assert state and eventually(lambda: b.get_cluster().sync.leader == "a")
    assert b.delete_sync_state(version=b.get_cluster().sync.version)
    assert eventually(lambda: a.get_cluster().sync.is_empty)
    assert a.set_history_value('[[1, 100, "why"]]') and eventually(lambda: b.get_cluster().history)


@check
def watch(world):
    """A node sleeps until the leader's key changes, and no longer."""
    a, b = world.node("a"), world.node("b")
    member(a), member(b)
    b.get_cluster()
    assert not b.watch(None, 0.5), "nothing has happened"
    assert a.attempt_to_acquire_leader()
    began = time.time()
    assert b.watch(None, PATIENCE) and time.time() - began < PATIENCE / 2
    assert leader_of(b).name == "a"
    assert a.delete_leader(leader_of(a))
    assert b.watch(None, PATIENCE) and b.get_cluster().is_unlocked()


if __name__ == "__main__":
    HOSTS = sys.argv[1].split(",")
    run_all("patroni", World, sys.argv[2:])

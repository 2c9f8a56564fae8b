#!/usr/bin/env python3
"""python-etcd, which speaks version 2, against a server: python_etcd2.py HOST:PORT[,HOST:PORT...]
[CHECK...]"""

import itertools
import sys
import threading
import time
import uuid

import etcd

from checks import PATIENCE, check, eventually, fails, run_all


class World:
    """One check's directory and clients. Each client connects to the next member."""

    turns = itertools.count()

    def __init__(self):
        self.root = "/interop-%s" % uuid.uuid4().hex

    def client(self):
        host, port = HOSTS[next(World.turns) % len(HOSTS)].rsplit(":", 1)
        return etcd.Client(host=host, port=int(port), read_timeout=PATIENCE, allow_reconnect=True)


@check
def keys(world):
    c, key = world.client(), world.root + "/k"
    fails(etcd.EtcdKeyNotFound, lambda: c.read(key))
    first = c.write(key, "one ü")
    assert first.newKey and first.action == "set"
    second = c.write(key, "two", prevValue="one ü")
    assert second.action == "compareAndSwap" and second._prev_node.value == "one ü"
    fails(etcd.EtcdCompareFailed, lambda: c.write(key, "three", prevIndex=first.modifiedIndex))
    fails(etcd.EtcdAlreadyExist, lambda: c.write(key, "three", prevExist=False))
    found = c.read(key, quorum=True)
    assert (found.value, found.modifiedIndex, found.createdIndex) == (
        "two",
        second.modifiedIndex,
        first.modifiedIndex,
    )
    found.value = "four"
    assert c.update(found).value == "four"
    fails(etcd.EtcdCompareFailed, lambda: c.delete(key, prevValue="two"))
    assert c.delete(key).action == "delete"


@check
def directories(world):
    c = world.client()
    names = [c.write(world.root + "/queue", "job %d" % n, append=True).key for n in range(5)]
    assert names == sorted(names)
    c.write(world.root + "/sub", None, dir=True)
    c.write(world.root + "/sub/deep/x", "1")
    fails(etcd.EtcdNotFile, lambda: c.write(world.root + "/sub", "v"))
    fails(etcd.EtcdNotDir, lambda: c.write(world.root + "/sub/deep/x/y", "v"))
    fails(etcd.EtcdDirNotEmpty, lambda: c.delete(world.root + "/sub", dir=True))
    found = c.read(world.root, recursive=True, sorted=True)
    assert [leaf.key for leaf in found.leaves] == names + [world.root + "/sub/deep/x"]
    assert [child.value for child in c.read(world.root + "/queue", sorted=True).children] == [
        "job %d" % n for n in range(5)
    ]
    c.delete(world.root, recursive=True)
    assert world.root not in [child.key for child in c.read("/").children]


@check
def times_to_live(world):
    c, key = world.client(), world.root + "/t"
    found = c.write(key, "v", ttl=2)
    assert found.ttl == 2 and found.expiration
    time.sleep(1.1)
    assert c.read(key).ttl == 1
    gone = next(c.eternal_watch(key, index=found.modifiedIndex + 1))
    assert gone.action == "expire" and gone._prev_node.value == "v"
    c.write(key, "v", ttl=1)
    refreshed = c.refresh(key, ttl=100)
    assert refreshed.ttl == 100 and refreshed.value == "v"


@check
def watches(world):
    c, heard = world.client(), []
    first = c.write(world.root + "/a", "0")

    def listen():
        for event in world.client().eternal_watch(
            world.root, index=first.modifiedIndex + 1, recursive=True
        ):
            heard.append((event.key[len(world.root) :], event.value))

    threading.Thread(target=listen, daemon=True).start()
    wanted = []
    for n in range(30):
        name = "/%d" % (n % 7)
        c.write(world.root + name, str(n))
        wanted.append((name, str(n)))
    eventually(lambda: len(heard) >= 30)
    assert heard == wanted


@check
def locks(world):
    """The lock recipe combines in-order keys, TTLs and watches."""
    order = []

    def work(n):
        with etcd.Lock(world.client(), "lock" + world.root[9:]) as lock:
            assert lock.is_acquired
            order.append(n)
            time.sleep(0.05)
            order.append(n)

    workers = [threading.Thread(target=work, args=(n,)) for n in range(4)]
    [worker.start() for worker in workers]
    [worker.join(PATIENCE) for worker in workers]
    assert len(order) == 8 and order[::2] == order[1::2], order


@check
def members(world):
    c = world.client()
    assert len(c.machines) == len(HOSTS) - 1 or c.machines
    assert len(c.members) == len(HOSTS)
    assert c.leader["id"] in c.members and c.leader["clientURLs"]
    assert c.stats["state"] in ("StateLeader", "StateFollower")
    assert c.store_stats["setsSuccess"] >= 0


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    HOSTS = sys.argv[1].split(",")
    run_all("python-etcd", World, sys.argv[2:])

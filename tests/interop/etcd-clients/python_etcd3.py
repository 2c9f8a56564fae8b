#!/usr/bin/env python3
"""Python's etcd3 against a server: python_etcd3.py HOST:PORT[,HOST:PORT...] [CHECK...]"""

import itertools
import sys
import threading
import time
import uuid

import etcd3
import grpc
from etcd3.events import DeleteEvent, PutEvent

from checks import PATIENCE, check, eventually, fails, run_all


class World:
    """One check's key prefix and clients. Each client connects to the next member."""

    turns = itertools.count()

    def __init__(self):
        self.root = "/interop-%s/" % uuid.uuid4().hex

    def client(self):
        host, port = HOSTS[next(World.turns) % len(HOSTS)].rsplit(":", 1)
        return etcd3.client(host=host, port=int(port), timeout=PATIENCE)


class Heard:
    """Collects a watch's events in a background thread."""

    def __init__(self, watch):
        self.events = []
        iterator, self.cancel = watch

        def gather():
            for event in iterator:
                self.events.append(event)

        threading.Thread(target=gather, daemon=True).start()

    def wait_for(self, count):
        eventually(lambda: len(self.events) >= count)
        return self.events


@check
def keys(world):
    c, other = world.client(), world.client()
    key = world.root + "k"
    assert c.get(key) == (None, None)
    first = c.put(key, "one")
    assert first.header.revision > 1 and not first.HasField("prev_kv")
    value, meta = other.get(key)
    assert (value, meta.version, meta.create_revision) == (b"one", 1, first.header.revision)
    second = other.put(key, "two", prev_kv=True)
    assert (second.prev_kv.value, second.prev_kv.version) == (b"one", 1)
    value, meta = c.get(key)
    assert (value, meta.version, meta.mod_revision) == (b"two", 2, second.header.revision)
    assert (
        meta.create_revision == first.header.revision
        and meta.response_header.revision >= meta.mod_revision
    )
    binary = bytes(range(256))
    c.put(key, binary)
    assert c.get(key, serializable=True)[0] == binary
    gone = c.delete(key, prev_kv=True, return_response=True)
    assert (gone.deleted, gone.prev_kvs[0].value, gone.prev_kvs[0].version) == (1, binary, 3)
    assert not c.delete(key) and other.get(key) == (None, None)
    why = fails(grpc.RpcError, lambda: c.put("", "x"))
    assert (why.code(), why.details()) == (
        grpc.StatusCode.INVALID_ARGUMENT,
        "etcdserver: key is not provided",
    )


@check
def prefixes(world):
    c = world.client()
    for n in (3, 1, 2, 0):
        c.put(world.root + str(n), str(9 - n))
    read = lambda **how: [value for value, _ in c.get_prefix(world.root, **how)]
    assert read() == [b"9", b"8", b"7", b"6"]
    assert read(sort_order="descend") == [b"6", b"7", b"8", b"9"]
    assert read(sort_order="ascend", sort_target="create") == [b"6", b"8", b"7", b"9"]
    assert read(sort_order="ascend", sort_target="value") == [b"6", b"7", b"8", b"9"]
    assert read(keys_only=True) == [b""] * 4
    assert [value for value, _ in c.get_range(world.root + "1", world.root + "3")] == [b"8", b"7"]
    assert c.get_prefix_response(world.root).count == 4
    assert c.delete_prefix(world.root).deleted == 4 and read() == []


@check
def transactions(world):
    c, t = world.client(), world.client().transactions
    a, b = world.root + "a", world.root + "b"
    assert c.put_if_not_exists(a, "1") and not c.put_if_not_exists(a, "2")
    assert c.replace(a, "1", "2") and not c.replace(a, "1", "3")
    _, meta = c.get(a)
    done, answers = c.transaction(
        compare=[
            t.value(a) == "2",
            t.version(a) > 1,
            t.version(a) != 7,
            t.mod(a) == meta.mod_revision,
            t.create(b) == 0,
        ],
        success=[t.put(b, "3"), t.get(a), t.delete(a), t.get(a)],
        failure=[t.get(a)],
    )
    assert done and [value for value, _ in answers[1]] == [b"2"], answers
    assert answers[2].response_delete_range.deleted == 1 and answers[3] == []
    done, answers = c.transaction(compare=[t.value(a) == "2"], success=[], failure=[t.get(b)])
    assert not done and [value for value, _ in answers[0]] == [b"3"], (
        "a value that is missing equals nothing"
    )
    inner = t.txn(compare=[t.version(b) == 1], success=[t.put(b, "4")], failure=[])
    done, answers = c.transaction(
        compare=[t.version(world.root, range_end=world.root + "z") > 0], success=[inner], failure=[]
    )
    assert done and answers[0].response_txn.succeeded and c.get(b)[0] == b"4"
    why = fails(grpc.RpcError, lambda: c.transaction([], [t.put(a, "1"), t.put(a, "2")], []))
    assert why.details() == "etcdserver: duplicate key given in txn request", why


@check
def watches(world):
    c, other = world.client(), world.client()
    one = Heard(c.watch(world.root + "a"))
    every = Heard(c.watch_prefix(world.root, prev_kv=True))
    began = other.put(world.root + "a", "1").header.revision
    other.put(world.root + "b", "2")
    other.put(world.root + "a", "3")
    other.delete(world.root + "a")
    seen = every.wait_for(4)
    assert [type(event) for event in seen] == [PutEvent] * 3 + [DeleteEvent]
    assert [event.mod_revision for event in seen] == sorted({event.mod_revision for event in seen})
    assert (seen[2].value, seen[2].prev_value, seen[3].prev_value) == (b"3", b"1", b"3")
    assert (seen[3].value, seen[3].create_revision, seen[3].version) == (b"", 0, 0)
    assert [event.value for event in one.wait_for(3)] == [b"1", b"3", b""]
    every.cancel()
    other.put(world.root + "c", "4")
    other.put(world.root + "a", "5")
    one.wait_for(4)
    time.sleep(0.2)
    assert len(seen) == 4, "a watch that is cancelled hears nothing"
    late = Heard(other.watch_prefix(world.root, start_revision=began))
    assert [event.value for event in late.wait_for(6)] == [b"1", b"2", b"3", b"", b"4", b"5"]
    fails(etcd3.exceptions.WatchTimedOut, lambda: c.watch_once(world.root + "none", timeout=0.3))


@check
def many_watches(world):
    """One stream carries many watches, as for a service that watches each of its keys."""
    c, other = world.client(), world.client()
    heard = [Heard(c.watch(world.root + str(n))) for n in range(200)]
    for n in range(200):
        other.put(world.root + str(n), str(n))
    for n, watch in enumerate(heard):
        assert [event.value for event in watch.wait_for(1)] == [str(n).encode()]


@check
def said_all(world):
    """A half-closed stream still receives all responses."""
    c = world.client()
    lease = c.lease(30)
    renewal = etcd3.etcdrpc.LeaseKeepAliveRequest(ID=lease.id)
    answers = c.leasestub.LeaseKeepAlive(iter([renewal] * 3), PATIENCE)
    assert [answer.TTL for answer in answers] == [30] * 3
    lease.revoke()
    create = etcd3.etcdrpc.WatchCreateRequest(key=world.root.encode())
    answers = etcd3.etcdrpc.WatchStub(c.channel).Watch(
        iter([etcd3.etcdrpc.WatchRequest(create_request=create)]), PATIENCE
    )
    assert next(answers).created
    c.put(world.root, "1")
    assert next(answers).events[0].kv.value == b"1"
    answers.cancel()


@check
def compaction(world):
    c = world.client()
    old = c.put(world.root + "a", "1").header.revision
    new = c.put(world.root + "a", "2").header.revision
    c.compact(new, physical=True)
    why = fails(
        etcd3.exceptions.RevisionCompactedError,
        lambda: next(c.watch(world.root + "a", start_revision=old)[0]),
    )
    assert why.compacted_revision >= new
    why = fails(grpc.RpcError, lambda: c.compact(old))
    assert why.details() == "etcdserver: mvcc: required revision has been compacted", why
    assert c.get(world.root + "a")[0] == b"2"


@check
def leases(world):
    c, other = world.client(), world.client()
    lease = c.lease(30)
    c.put(world.root + "a", "1", lease=lease)
    other.put(world.root + "b", "2", lease=lease.id)
    assert c.get(world.root + "a")[1].lease_id == lease.id
    assert lease.granted_ttl == 30 and 20 < lease.remaining_ttl <= 30
    assert sorted(lease.keys) == [(world.root + "a").encode(), (world.root + "b").encode()]
    assert [answer.TTL for answer in lease.refresh()] == [30]
    lease.revoke()
    assert other.get(world.root + "a") == (None, None) and other.get(world.root + "b") == (
        None,
        None,
    )
    assert [answer.TTL for answer in lease.refresh()] == [0], "a lease that is gone is no error"
    assert lease.remaining_ttl == -1
    why = fails(grpc.RpcError, lambda: c.put(world.root + "a", "1", lease=lease))
    assert (why.code(), why.details()) == (
        grpc.StatusCode.NOT_FOUND,
        "etcdserver: requested lease not found",
    )
    fails(grpc.RpcError, lease.revoke)
    chosen = uuid.uuid4().int >> 66
    assert c.lease(10, lease_id=chosen).id == chosen
    fails(etcd3.exceptions.PreconditionFailedError, lambda: c.lease(10, lease_id=chosen))
    c.revoke_lease(chosen)


@check
def expiry(world):
    c, other = world.client(), world.client()
    began = time.time()
    short, kept = c.lease(2), other.lease(2)
    heard = Heard(other.watch_prefix(world.root))
    c.put(world.root + "short", "1", lease=short)
    c.put(world.root + "kept", "1", lease=kept)
    while len(heard.events) < 3:
        assert time.time() < began + PATIENCE, "the lease did not end"
        assert kept.refresh()[0].TTL == 2
        time.sleep(0.5)
    assert time.time() - began > 1.9, "a lease never ends early"
    assert type(heard.events[2]) is DeleteEvent and heard.events[2].key.endswith(b"short")
    assert other.get(world.root + "kept")[0] == b"1"
    kept.revoke()


@check
def locks(world):
    held, most, total = [0], [0], [0]
    name = world.root.strip("/")
    failures = []

    def work(client):
        try:
            for _ in range(5):
                lock = client.lock(name, ttl=20)
                assert lock.acquire(timeout=PATIENCE) and lock.is_acquired()
                held[0] += 1
                most[0] = max(most[0], held[0])
                total[0] += 1
                time.sleep(0.005)
                held[0] -= 1
                lock.refresh()
                assert lock.release()
        except BaseException as why:  # Reported below.
            failures.append(why)

    threads = [threading.Thread(target=work, args=(world.client(),)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(2 * PATIENCE)
    assert not failures and (most[0], total[0]) == (1, 15), (failures, most, total)
    left = world.client().lock(name, ttl=2)
    assert left.acquire()
    other = world.client().lock(name, ttl=5)
    assert not other.acquire(timeout=0.5), "another has it"
    assert other.acquire(timeout=PATIENCE) and not left.is_acquired(), "it ends with its lease"
    other.release()


@check
def members_and_status(world):
    c = world.client()
    members = list(c.members)
    assert len(members) >= len(HOSTS) and all(
        member.name and member.client_urls for member in members
    )
    for member in members:
        host, port = member.client_urls[0].split("//")[1].rsplit(":", 1)
        status = etcd3.client(host=host, port=int(port), timeout=PATIENCE).status()
        assert status.leader and status.leader.id in {member.id for member in members}
        assert all(part.isdigit() for part in status.version.split(".")), status.version
        assert status.db_size > 0 and status.raft_index > 0 and status.raft_term > 0
    assert list(c.list_alarms()) == [] and c.disarm_alarm() == []
    c.defragment()


@check
def store_hash(world):
    c = world.client()
    before = c.hash()
    c.put(world.root + "a", "1")
    assert c.hash() != before


@check
def users(world):
    """Logging in fails with etcd's error if authentication is disabled."""
    host, port = HOSTS[0].rsplit(":", 1)
    why = fails(
        grpc.RpcError,
        lambda: etcd3.client(host=host, port=int(port), user="u", password="p", timeout=PATIENCE),
    )
    assert why.code() == grpc.StatusCode.FAILED_PRECONDITION
    assert why.details() == "etcdserver: authentication is not enabled", why


if __name__ == "__main__":
    HOSTS = sys.argv[1].split(",")
    run_all("python-etcd3", World, sys.argv[2:])

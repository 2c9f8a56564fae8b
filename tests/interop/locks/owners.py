"""Linearizable reads of a lock's owner: the lease or session that has the lock, or is first in its
queue. None means nobody."""

import base64
import contextlib
import urllib.error

import jute


def etcd_owner(member, lock):
    def encode(text):
        return base64.b64encode(text.encode()).decode()

    query = {"key": encode(f"{lock}/"), "range_end": encode(f"{lock}0")}
    keys = member.request("etcd", "/v3/kv/range", query).get("kvs")
    if not keys:
        return None

    first = min(keys, key=lambda key: int(key["create_revision"]))
    return f"{int(first['lease']) % 2**64:x}"


def consul_owner(member, lock):
    try:
        return member.request("consul", f"/v1/kv/{lock}?consistent")[0].get("Session")
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return None
        raise


def zookeeper_owner(member, lock):
    with contextlib.closing(
        jute.Conn(member.address("zk"), timeout_ms=4000, socket_timeout=1)
    ) as conn:
        conn.call(jute.SYNC, jute.buf("/"))
        _, error, body = conn.call(jute.GET_CHILDREN, jute.buf(f"/{lock}") + b"\0")
        names = [] if error else [body.buf().decode() for _ in range(body.i32())]
        if not names:
            return None

        first = min(names, key=lambda name: name[-10:])
        _, error, body = conn.call(jute.EXISTS, jute.buf(f"/{lock}/{first}") + b"\0")
        return None if error else f"{body.stat()['owner'] % 2**64:x}"


READERS = {"etcd": etcd_owner, "native": etcd_owner, "consul": consul_owner, "zk": zookeeper_owner}

#!/usr/bin/env python3
"""Compares reconfiguration and authentication between ZooKeeper and quorate, started from the same
files.

usage: ensemble_differ.py members|logins|demand LEFT RIGHT [--seed N] [--ops N]

LEFT and RIGHT are HOST:PORT. `members` reconfigures the unstarted observers 4 and 5 as the super
user, and sends invalid changes; it needs three servers with reconfigEnabled. `logins` tests SASL
and ACLs that name its users; `demand` needs enforce.auth.schemes=sasl,digest. Users are super:admin
and bob:secret. Exits with 1 at the first difference."""

import argparse
import hashlib
import random
import re
import sys
import time

import jute
from jute import Closed, Conn, acl, buf, i32, i64

# Intended differences, each with its reason.
KNOWN = """
- what changes nothing gets a new version in the reference, and none here
- a voter that is added and not there keeps further changes waiting here (-14); so only observers are added
- servers that have not started show no port for clients: they say themselves where it is
- the reference lets an observer move to another's address; here two members never have the same
- the reference hangs up on a user without a name, ours says -115
- the reference does not look at the count (nc) in a response, ours does
- of several errors in one request the reference names a change under way first, ours last (not generated)
"""

ANY = [(31, "world", "anyone")]
SUPER = i32(0) + buf("digest") + buf("super:test")


def serving(address):
    """Waits until the server accepts clients."""
    for _ in range(600):
        try:
            return Conn(address).close()
        except (Closed, ConnectionError):
            time.sleep(0.1)
    sys.exit(f"ensemble_differ: {address} takes no clients")


def closed(conn):
    try:
        conn.frame()
        return False
    except Closed:
        return True


def outcome(conn, code, record=b"", read=lambda body: body.rest()):
    """Returns a request's result, or "closed" if the server closed the connection."""
    try:
        _, err, body = conn.call(code, record)
    except Closed:
        return "closed"
    return err, read(body) if err == 0 else body.rest()


class Digest:
    """The client's side of DIGEST-MD5, and ways to get it wrong."""

    def __init__(self, user, password, **said):
        self.user, self.password, self.said = user, password, said

    def response(self, challenge):
        fields = dict(re.findall(r'([\w-]+)="?([^",]*)"?', challenge.decode()))
        said = {
            "username": self.user,
            "realm": fields["realm"],
            "nonce": fields["nonce"],
            "nc": "00000001",
            "cnonce": "c",
            "digest-uri": "zookeeper/zk-sasl-md5",
            "qop": "auth",
        } | self.said
        md5 = lambda text: hashlib.md5(text).hexdigest().encode()
        secret = hashlib.md5(f"{self.user}:{fields['realm']}:{self.password}".encode()).digest()
        first = md5(secret + f":{fields['nonce']}:c".encode())
        second = md5(b"AUTHENTICATE:" + said["digest-uri"].encode())
        proof = md5(
            b":".join([first, fields["nonce"].encode(), b"00000001", b"c", b"auth", second])
        )
        quoted = ",".join(
            f'{key}="{value}"' for key, value in said.items() if key not in ("nc", "qop")
        )
        return f"charset=utf-8,{quoted},nc={said['nc']},qop={said['qop']},response={proof.decode()}".encode()


def login(conn, digest):
    """Returns the error codes and field names of both SASL steps."""
    steps, token = [], b""
    for _ in range(2):
        try:
            _, err, body = conn.call(jute.SASL, buf(token))
        except Closed:
            return steps + ["closed"]
        challenge = body.buf() if body.rest() else b"nothing"
        steps.append((err, challenge and sorted(re.findall(rb"([\w-]+)=", challenge))))
        if err or not challenge:
            return steps + [closed(conn)] if err else steps
        token = digest.response(challenge) if not token else token
    return steps


def who(conn):
    return outcome(
        conn,
        jute.WHO_AM_I,
        read=lambda body: sorted((body.buf(), body.buf()) for _ in range(body.i32())),
    )


def config_of(body):
    data, stat = body.buf().decode(), body.stat()
    servers = re.findall(r"server\.(\d+)=[^\n]*:(participant|observer)", data)
    assert data.endswith("\nversion=%x" % stat["mzxid"]), (data, stat)
    return servers, stat["version"], stat["aversion"]


def members(addresses, rng, ops):
    conns = [Conn(address) for address in addresses]
    for conn in conns:
        assert conn.call(jute.AUTH, SUPER, -4)[1] == 0
    strangers = [Conn(address) for address in addresses]
    joining = [
        None,
        "",
        "server.4=127.0.0.1:1004:1005:observer;1006",
        "server.5=127.0.0.1:1007:1008:observer;1009",
        "server.4=127.0.0.1:1014:1015:observer;1016",
        "5=127.0.0.1:1007:1008:observer;1009",
        "server.4=127.0.0.1:1004:1005:observer",
        "server.4=127.0.0.1:1004;1005",
        "server.4",
        "x=y=z",
        "server.4=127.0.0.1:a:b:observer;1",
        "server.4=127.0.0.1:1004:1005:leader;1006",
        "server.4=127.0.0.1:1004:1005:observer;1006,server.5=127.0.0.1:1007:1008:observer;1009",
    ]
    leaving = [None, None, None, "", "4", "5", "4,5", "7", "x", "1,2"]
    before = None
    for n in range(ops):
        new = rng.choice([None] * 12 + ["", "server.1=127.0.0.1:1:2:observer;3", "nonsense"])
        version = rng.choice([-1, -1, -1, -1, 1, 0x7FFFFFFF])
        record = buf(rng.choice(joining)) + buf(rng.choice(leaving)) + buf(new) + i64(version)
        asked = strangers if rng.random() < 0.1 else conns
        yield (
            f"reconfig {n}: {record} of {before}",
            [outcome(conn, jute.RECONFIG, record, config_of) for conn in asked],
        )
        before = [
            conn.call(jute.GET_DATA, buf("/zookeeper/config") + b"\0")[2].buf() for conn in conns
        ]
        yield (
            f"the configuration after {n}",
            [
                outcome(conn, jute.GET_DATA, buf("/zookeeper/config") + b"\0", config_of)[1]
                for conn in conns
            ],
        )


def logins(addresses, rng, ops):
    ways = [
        Digest("bob", "secret"),
        Digest("super", "admin"),
        Digest("bob", "no"),
        Digest("eve", "secret"),
        Digest("bob", "secret", nonce="x"),
        Digest("bob", "secret", realm="x"),
        Digest("bob", "secret", qop="auth-int"),
        Digest("bob", "secret", **{"digest-uri": "imap/zk-sasl-md5"}),
    ]
    lists = [
        [(31, "sasl", name)]
        for name in ("bob", "eve", "super", "bob/host@REALM", "a@b@c", "a/b/c@d", "", "a/b/c")
    ]
    lists += [[(31, "auth", "")], [(1, "sasl", "bob"), (31, "sasl", "super")], ANY]
    for n, way in enumerate(ways):
        pair = [Conn(address) for address in addresses]
        yield f"login of {way.user!r} with {way.said}", [login(conn, way) for conn in pair]
        yield f"who {way.user!r} is", [who(conn) for conn in pair]
    for n in range(ops):
        path, way, entries = f"/login-{n}", rng.choice(ways[:2]), rng.choice(lists)
        owner, other = ([Conn(address) for address in addresses] for _ in range(2))
        yield "login", [login(conn, way) for conn in owner]
        record = buf(path) + buf("x") + acl(entries) + i32(0)
        yield (
            f"create with {entries} by {way.user}",
            [outcome(conn, jute.CREATE, record) for conn in owner],
        )
        if rng.random() < 0.7:
            way = rng.choice(ways[:2])
            yield "login", [login(conn, way) for conn in other]
        for code in (jute.GET_DATA, jute.GET_ACL):
            record = buf(path) + (b"\0" if code == jute.GET_DATA else b"")
            # Times and zxids differ between servers, so compare only the error and the length.
            shown = [outcome(conn, code, record, lambda body: len(body.rest())) for conn in other]
            yield f"operation {code} on {entries} by {way.user}", shown


def demand(addresses, rng, ops):
    for what, code, record in [
        ("ping", jute.PING, b""),
        ("exists", jute.EXISTS, buf("/") + b"\0"),
        ("an unknown one", 99, b""),
    ]:
        pair = [Conn(address) for address in addresses]
        yield (
            f"{what} without a login",
            [(outcome(conn, code, record), closed(conn)) for conn in pair],
        )
    for way in (Digest("bob", "secret"), Digest("bob", "no")):
        pair = [Conn(address) for address in addresses]
        yield "login", [login(conn, way) for conn in pair]
        yield "who he is", [who(conn) for conn in pair]
    pair = [Conn(address) for address in addresses]
    yield (
        "digest",
        [conn.call(jute.AUTH, i32(0) + buf("digest") + buf("a:b"), -4)[1] for conn in pair],
    )
    yield "who it is", [who(conn) for conn in pair]


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("part", choices=["members", "logins", "demand"])
    parser.add_argument("left")
    parser.add_argument("right")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--ops", type=int, default=100)
    args = parser.parse_args()
    part = {"members": members, "logins": logins, "demand": demand}[args.part]
    serving(args.left), serving(args.right)
    count = 0
    for what, (left, right) in part([args.left, args.right], random.Random(args.seed), args.ops):
        count += 1
        if left != right:
            sys.exit(
                f"ensemble_differ: DIFFERENCE at {what}\n  {args.left}: {left}\n  {args.right}: {right}"
            )
    print(f"ensemble_differ: {args.part}: {count} answers alike, seed {args.seed}")


if __name__ == "__main__":
    main()

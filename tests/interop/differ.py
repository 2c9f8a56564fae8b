#!/usr/bin/env python3
"""Sends the same seeded random operations to two servers and compares every reply, Stat and event.

usage: differ.py LEFT RIGHT [--ops N] [--seed N] [--aged N] [--differences N]

LEFT and RIGHT are the HOST:PORT of two servers without other clients; one of them is usually a real
ZooKeeper with extendedTypesEnabled=true. Generated values are normalized: zxids are compared as
offsets from the run's first, session ids by their client, and times by equality. Lists whose
order is unspecified are sorted. Exits with 1 at the first difference, and prints how to reproduce
it."""

import argparse
import random
import sys

import jute
from jute import Body, Closed, Conn, acl, buf, i32, i64, vector

OPEN = [(31, "world", "anyone")]
SESSIONS = 3
NODES_PER_MULTI = 500
NO_AUTH = -102
WRITES = (
    jute.CREATE,
    jute.CREATE2,
    jute.CREATE_CONTAINER,
    jute.CREATE_TTL,
    jute.DELETE,
    jute.SET_DATA,
    jute.SET_ACL,
    jute.RECONFIG,
)
ANSWERED_BY_EDGE = (
    jute.PING,
    jute.ADD_WATCH,
    jute.CHECK_WATCHES,
    jute.REMOVE_WATCHES,
    jute.WHO_AM_I,
)

# Intended differences, each with its reason. `allowed` below applies them.
KNOWN = """
- behind an error -5 the reference may leave half a body
- sync echoes a path beyond the basic plane as it came; the reference re-encodes it (not generated here)
- containers are reaped every minute, but not at the same time: a run should take less
- a request that does not parse (-5): the reference gives some of them a zxid, ours none
- a write that changes nothing takes no zxid here if its permission was checked before the log (docs/security.md)
- a reply that an edge gives by itself may lack the zxids of the failed writes of other edges, which changed nothing
- createSession (-10) as a request: the reference answers with a second handshake, ours with Unimplemented
- a record whose inner length cannot be: ours hangs up, the reference answers -5 (not generated here)
- setWatches tells of nodes that the client may not read in the reference, as no other event does, and not here: the
  differ takes such paths out of the request
- the printed sequence beyond 2147483647 (not reached here)
"""


class Side:
    """One server: its connections, and the mapping of its zxids and session ids."""

    def __init__(self, address):
        self.address = address
        self.conns = [None] * SESSIONS
        self.who = {}
        # Pairs of a starting zxid and the offset to subtract from there on, oldest first.
        self.bases = [(0, 0)]

    def zxid(self, zxid):
        """Normalizes a zxid. Those before the run become 0, and reserved ones are unchanged."""
        if zxid <= 0:
            return zxid
        base = next(base for since, base in reversed(self.bases) if zxid >= since)
        return max(zxid - base, 0)

    def slip(self, zxid, by):
        """Increases the offset of this side's zxids after `zxid`."""
        self.bases.append((zxid + 1, self.bases[-1][1] + by))

    def owner(self, session):
        return self.who.get(session, session)

    def stat(self, stat):
        mapped = {key: self.zxid(stat[key]) for key in ("czxid", "mzxid", "pzxid")}
        mapped["owner"] = self.owner(stat["owner"])
        mapped["touched"] = stat["ctime"] != stat["mtime"]
        for key in ("version", "cversion", "aversion", "length", "children"):
            mapped[key] = stat[key]
        return mapped

    def open(self, at, session=0, password=bytes(16), last_zxid=0):
        conn = Conn(self.address, session=session, password=password, last_zxid=last_zxid)
        self.conns[at] = conn
        if conn.session:
            self.who[conn.session] = (
                f"session {len(self.who)}" if session == 0 else self.who[session]
            )
        return self.owner(conn.session), conn.timeout_ms


def read_stat(side, body):
    return side.stat(body.stat())


def read_multi(side, body):
    results = []
    while True:
        code, done, err = body.i32(), body.bool(), body.i32()
        if done:
            return results
        result = [code, err]
        if code == -1:
            result.append(body.i32())
        elif code == jute.CREATE:
            result.append(body.buf())
        elif code == jute.CREATE2:
            result += [body.buf(), read_stat(side, body)]
        elif code == jute.SET_DATA:
            result.append(read_stat(side, body))
        elif code == jute.GET_DATA:
            result += [body.buf(), read_stat(side, body)]
        elif code == jute.GET_CHILDREN:
            result.append(sorted(body.buf() for _ in range(body.i32())))
        results.append(result)


def read_strings(side, body):
    return sorted(body.buf() for _ in range(body.i32()))


READERS = {
    jute.CREATE: lambda s, b: b.buf(),
    jute.CREATE2: lambda s, b: (b.buf(), read_stat(s, b)),
    jute.CREATE_CONTAINER: lambda s, b: (b.buf(), read_stat(s, b)),
    jute.CREATE_TTL: lambda s, b: (b.buf(), read_stat(s, b)),
    jute.EXISTS: read_stat,
    jute.GET_DATA: lambda s, b: (b.buf(), read_stat(s, b)),
    jute.SET_DATA: read_stat,
    jute.SET_ACL: read_stat,
    # In ZooKeeper, hashing determines the order of the ids that `auth` expands to.
    jute.GET_ACL: lambda s, b: (
        sorted((b.i32(), b.buf(), b.buf()) for _ in range(b.i32())),
        read_stat(s, b),
    ),
    jute.GET_CHILDREN: read_strings,
    jute.GET_CHILDREN2: lambda s, b: (read_strings(s, b), read_stat(s, b)),
    jute.GET_EPHEMERALS: read_strings,
    jute.MULTI: read_multi,
    jute.MULTI_READ: read_multi,
    jute.WHO_AM_I: lambda s, b: sorted((b.buf(), b.buf()) for _ in range(b.i32())),
}


def hear(side, at, code, xid):
    """Reads and normalizes a connection's response."""
    conn = side.conns[at]
    try:
        zxid, err, body = conn.hear(xid)
    except Closed:
        return ("closed",)
    except AssertionError as why:
        sys.exit(f"differ: {side.address}: {why}")
    read = READERS.get(code) if err == 0 else None
    seen = read(side, body) if read else None
    return (side.zxid(zxid), err, seen, body.rest() if err == 0 else b"")


class Script:
    """Generates operations from the seed alone, independently of any response."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        # Use a fresh parent, because sequential names depend on the parent's history.
        self.top = f"/differ-{seed}"
        self.root = self.top + "/t"
        self.auths = 0

    def path(self):
        rng = self.rng
        if rng.random() < 0.04:
            return rng.choice(
                [
                    "",
                    "/",
                    "x",
                    "x/y",
                    self.root + "/",
                    self.root + "//a",
                    self.root + "/.",
                    self.root + "/../a",
                    "//",
                    self.root + "/a\0",
                    self.root + "/\u0001",
                    self.root + "/\u00e4",
                    self.root + "/\ue000",
                    self.root + "/\U0001f600",
                    self.root + "/\u0085",
                    "/zookeeper",
                    "/zookeeper/config",
                    "/zookeeper/quota",
                    "/zookeeper/none",
                    None,
                    "//a",
                    self.root + "/a/\u4e2d",
                ]
            )
        depth = rng.choice([0, 1, 1, 1, 2, 2, 2, 3])
        return self.root + "".join("/" + rng.choice("abc") for _ in range(depth))

    def data(self):
        return self.rng.choice([None, b"", b"x", b"some data", bytes(300), bytes(700)])

    def acl(self):
        rng = self.rng
        if rng.random() < 0.75:
            return OPEN
        return rng.choice(
            [
                None,
                [],
                [(1, "world", "anyone")],
                OPEN + OPEN,
                [(31, "auth", "")],
                [(31, "auth", ""), (1, "world", "anyone")],
                [(31, "digest", "u0:no")],
                [(31, "digest", "bad")],
                [(3, "digest", "a:b:c")],
                [(31, "ip", "127.0.0.1")],
                [(31, "ip", "10.0.0.0/8"), (1, "world", "anyone")],
                [(31, "ip", "127.0.0.0/33")],
                [(31, "ip", "nonsense")],
                [(31, "nosuch", "x")],
                [(31, "world", "nobody")],
                [(0, "world", "anyone")],
                [(31, "super", "")],
                [(31, None, "x")],
                [(31, "digest", "u0:")],
                [(31, "digest", ":x")],
                [(19, "world", "anyone")],
                [(15, "world", "anyone"), (31, "auth", "x")],
                [(31, "world", None)],
                [(31, "sasl", "x")],
            ]
        )

    def version(self):
        return self.rng.choice([-1, -1, -1, 0, 0, 1, 2, 3, -2, 7])

    def flags(self):
        return (
            self.rng.choice([0, 0, 0, 0, 0, 1, 1, 2, 2, 3, 4, -1, 7, 99])
            if self.rng.random() < 0.5
            else 0
        )

    def create(self, code):
        record = buf(self.path()) + buf(self.data()) + acl(self.acl())
        if code == jute.CREATE_TTL:
            rng = self.rng
            # Flags without a TTL and a TTL of -1 together make the reference die when it applies
            # them.
            flags, ttl = rng.choice(
                [
                    (5, 1 << 30),
                    (5, 1 << 30),
                    (6, 1 << 30),
                    (5, 0),
                    (6, -1),
                    (5, 1 << 40),
                    (5, (1 << 40) - 1),
                    (0, 7),
                ]
            )
            return record + i32(flags) + i64(ttl)
        if code == jute.CREATE_CONTAINER:
            return record + i32(self.rng.choice([4, 4, 4, 0, 2]))
        return record + i32(self.flags())

    def part(self):
        """One operation of a write multi."""
        code = self.rng.choice(
            [jute.CREATE] * 4
            + [jute.CREATE2] * 2
            + [jute.DELETE] * 2
            + [jute.SET_DATA] * 2
            + [jute.CHECK, jute.CREATE_CONTAINER]
        )
        return code, self.record(code)

    def record(self, code):
        rng = self.rng
        if code in (jute.CREATE, jute.CREATE2, jute.CREATE_CONTAINER, jute.CREATE_TTL):
            return self.create(code)
        if code in (jute.DELETE, jute.CHECK):
            return buf(self.path()) + i32(self.version())
        if code == jute.SET_DATA:
            return buf(self.path()) + buf(self.data()) + i32(self.version())
        if code == jute.SET_ACL:
            return buf(self.path()) + acl(self.acl()) + i32(self.version())
        if code in (jute.EXISTS, jute.GET_DATA, jute.GET_CHILDREN, jute.GET_CHILDREN2):
            return buf(self.path()) + rng.choice([b"\0", b"\1"])
        if code in (jute.GET_ACL, jute.GET_ALL_CHILDREN_NUMBER, jute.SYNC, jute.GET_EPHEMERALS):
            path = self.path()
            return buf(self.root if path and "\U0001f600" in path else path)
        if code in (jute.MULTI, jute.MULTI_READ):
            parts = []
            for _ in range(rng.choice([0, 1, 2, 3, 4, 5])):
                if code == jute.MULTI:
                    sub, record = self.part()
                else:
                    sub = rng.choice([jute.GET_DATA, jute.GET_CHILDREN])
                    record = self.record(sub)
                parts.append(i32(sub) + b"\0" + i32(-1) + record)
            if rng.random() < 0.03:
                sub = rng.choice([jute.GET_DATA, jute.SET_ACL, 99, jute.DELETE])
                parts.append(i32(sub) + b"\0" + i32(-1) + self.record(jute.GET_DATA))
            return b"".join(parts) + i32(-1) + b"\1" + i32(-1)
        if code == jute.ADD_WATCH:
            return buf(self.path()) + i32(rng.choice([0, 0, 1, 1, 2]))
        if code in (jute.REMOVE_WATCHES, jute.CHECK_WATCHES):
            return buf(self.path()) + i32(rng.choice([1, 2, 3, 4, 5, 5, 0, 6]))
        if code in (jute.SET_WATCHES, jute.SET_WATCHES2):
            vectors = 5 if code == jute.SET_WATCHES2 else 3
            since = rng.choice([0, 1 << 62])
            paths = [
                vector([buf(self.path() or "/a") for _ in range(rng.randrange(3))])
                for _ in range(vectors)
            ]
            return i64(since) + b"".join(paths)
        return b""

    def step(self):
        """(connection, what, code, record, xid)"""
        rng = self.rng
        at, dice = rng.randrange(SESSIONS), rng.random()
        if dice < 0.004:
            return at, "renew", None, None, None
        if dice < 0.008:
            return at, "return", None, None, None
        if dice < 0.010:
            return at, "call", rng.choice([0, 13, 99, 600]), b"\0" * 16, None
        if dice < 0.014:
            user = f"u{rng.randrange(3)}:p"
            scheme = rng.choice(["digest", "digest", "digest", "ip", "nosuch"])
            return at, "call", jute.AUTH, i32(0) + buf(scheme) + buf(user), -4
        if dice < 0.020:
            code = rng.choice(
                [
                    jute.CREATE,
                    jute.DELETE,
                    jute.SET_DATA,
                    jute.GET_DATA,
                    jute.EXISTS,
                    jute.SET_ACL,
                    jute.MULTI,
                ]
            )
            # Too short by its last field, which is a number or flag in all of these.
            record = self.record(code)
            return at, "call", code, record[:-1], None
        if dice < 0.022:
            return at, "call", jute.PING, b"", -2
        code = rng.choices(
            [
                jute.CREATE,
                jute.CREATE2,
                jute.CREATE_CONTAINER,
                jute.CREATE_TTL,
                jute.DELETE,
                jute.SET_DATA,
                jute.SET_ACL,
                jute.MULTI,
                jute.EXISTS,
                jute.GET_DATA,
                jute.GET_CHILDREN,
                jute.GET_CHILDREN2,
                jute.GET_ACL,
                jute.MULTI_READ,
                jute.GET_EPHEMERALS,
                jute.GET_ALL_CHILDREN_NUMBER,
                jute.SYNC,
                jute.ADD_WATCH,
                jute.REMOVE_WATCHES,
                jute.CHECK_WATCHES,
                jute.SET_WATCHES,
                jute.SET_WATCHES2,
                jute.WHO_AM_I,
            ],
            [14, 8, 2, 2, 14, 12, 3, 12, 6, 6, 5, 3, 2, 3, 1, 1, 1, 2, 1, 1, 1, 1, 0.3],
        )[0]
        return at, "call", code, self.record(code), None


def short(record):
    text = repr(record)
    return text if len(text) <= 2000 else f"{text[:2000]}... ({len(record)} bytes)"


class Differ:
    def __init__(self, left, right, seed, most):
        self.sides = [Side(left), Side(right)]
        self.script = Script(seed)
        self.calls = self.events = self.differences = 0
        self.most = most

    def both(self, f):
        return [f(side) for side in self.sides]

    def setup(self):
        for at in range(SESSIONS):
            self.same(f"open {at}", self.both(lambda side: side.open(at)))
        for side in self.sides:
            for path in (self.script.top, self.script.root):
                zxid, err, _ = side.conns[0].call(
                    jute.CREATE, buf(path) + buf(b"") + acl(OPEN) + i32(0)
                )
                if err:
                    sys.exit(
                        f"differ: {side.address} has {path} already; take another seed or a fresh server"
                    )
            side.bases = [(0, zxid)]
        stats = self.both(
            lambda side: side.conns[0].call(jute.EXISTS, buf("/") + b"\0")[2].stat()["cversion"]
        )
        if stats[0] != stats[1]:
            print(
                f"differ: note: the servers' roots have seen different children ({stats}); use fresh ones"
            )

    def age(self, count):
        """Creates and deletes znodes whose names lie between those that the run uses."""
        for batch, first in enumerate(range(0, count, NODES_PER_MULTI)):
            numbers = range(first, min(first + NODES_PER_MULTI, count))
            paths = [f"{self.script.root}/{'abc'[number % 3]}{number}" for number in numbers]
            for side in self.sides:
                side.bases = [(0, create_and_delete(side.address, paths, is_ephemeral=batch % 2))]
            self.settle("ageing")  # Its pings keep the sessions alive.

    def same(self, what, pair):
        if pair[0] != pair[1]:
            print(
                f"differ: DIFFERENCE at {what}\n  {self.sides[0].address}: {pair[0]}\n  {self.sides[1].address}: {pair[1]}"
            )
            self.differences += 1
            if self.differences >= self.most:
                raise SystemExit(1)

    def step(self, n):
        at, what, code, record, xid = self.script.step()
        label = f"step {n}: connection {at} {what} code {code} record {short(record)}"
        if code in (jute.SET_WATCHES, jute.SET_WATCHES2):
            record = self.readable(at, record)
        if what == "call":
            xids = self.both(lambda side: side.conns[at].send(code, record, xid))
            heard = self.allowed(
                code, [hear(side, at, code, sent) for side, sent in zip(self.sides, xids)]
            )
            self.same(label, heard)
            self.calls += 1
            if heard[0] == ("closed",) or heard[0][1] in (-6, -115):
                # Both servers close the connection after these, but the session survives.
                self.same(label + " (end)", self.both(lambda side: is_closed(side.conns[at])))
                self.come_back(label, at)
        elif what == "renew":
            xids = self.both(lambda side: side.conns[at].send(jute.CLOSE))
            self.same(
                label, [hear(side, at, jute.CLOSE, sent) for side, sent in zip(self.sides, xids)]
            )
            self.same(label, self.both(lambda side: is_closed(side.conns[at])))
            self.settle(label, skip=at)
            self.same(label, self.both(lambda side: side.open(at)))
        else:
            self.both(lambda side: side.conns[at].close())
            self.come_back(label, at)
        self.settle(label)

    def readable(self, at, record):
        """A record of setWatches without the nodes that this client may not read: see `KNOWN`."""
        body, kept = Body(record), []
        since = body.i64()
        while body.rest():
            paths = [body.buf() for _ in range(body.i32())]
            errors = [
                self.both(lambda side: side.conns[at].call(jute.GET_DATA, buf(path) + b"\0")[1])
                for path in paths
            ]
            kept.append(
                vector([buf(path) for path, pair in zip(paths, errors) if NO_AUTH not in pair])
            )
        return i64(since) + b"".join(kept)

    def allowed(self, code, heard):
        """Applies `KNOWN`."""
        left, right = heard
        if len(left) == 1 or len(right) == 1:
            return heard
        may_be_unlogged = code == jute.MULTI or code in WRITES and left[1] != 0
        if left[1] == right[1] == -5 or may_be_unlogged and abs(left[0] - right[0]) == 1:
            # Only the next write reveals each server's current zxid.
            zxids = self.both(
                lambda side: side.conns[0].call(
                    jute.SET_DATA, buf(self.script.top) + buf(b"") + i32(-1)
                )[0]
            )
            left_at, right_at = (side.zxid(zxid) for side, zxid in zip(self.sides, zxids))
            if left_at != right_at:
                self.sides[1].slip(zxids[1] - 1, right_at - left_at)
            return [left[1:], right[1:]]
        if code in ANSWERED_BY_EDGE and right[0] < left[0]:
            return [left[1:], right[1:]]
        return heard

    def come_back(self, label, at):
        """Re-attaches the session with its password, as a client does after a lost connection."""

        def back(side):
            old = side.conns[at]
            old.close()
            return side.open(at, old.session, old.password)

        self.same(label + " (return)", self.both(back))

    def settle(self, label, skip=None):
        """Compares events after a ping on each connection, whose reply follows all earlier
        events."""
        for at in range(SESSIONS):
            if at == skip:
                continue
            self.both(lambda side: side.conns[at].send(jute.PING, b"", -2))
            self.same(
                f"{label}: ping {at}", [hear(side, at, jute.PING, -2)[1:] for side in self.sides]
            )
            events = [
                sorted((side.zxid(e[0]),) + e[1:] for e in side.conns[at].events)
                for side in self.sides
            ]
            raw = [[e[2:] for e in side.conns[at].events] for side in self.sides]
            self.events += len(raw[0])
            self.same(f"{label}: events of {at}", events)
            for side in self.sides:
                side.conns[at].events.clear()


def create_and_delete(address, paths, is_ephemeral):
    """Creates znodes in a new session, and deletes them by a request or with the session. Returns
    the last zxid."""
    conn = Conn(address)

    def multi(code, records):
        parts = b"".join(i32(code) + b"\0" + i32(-1) + record for record in records)
        _, err, body = conn.call(jute.MULTI, parts + i32(-1) + b"\1" + i32(-1))
        if err or body.i32() != code:
            sys.exit(f"differ: {address} rejects a multi that ages its state")

    multi(jute.CREATE, [buf(path) + buf(b"") + acl(OPEN) + i32(is_ephemeral) for path in paths])
    if not is_ephemeral:
        multi(jute.DELETE, [buf(path) + i32(-1) for path in paths])

    zxid, _, _ = conn.call(jute.CLOSE)
    conn.close()
    return zxid


def is_closed(conn):
    try:
        conn.frame()
        return "a frame"
    except Closed:
        return "closed"


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("left")
    parser.add_argument("right")
    parser.add_argument("--ops", type=int, default=20000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--aged", type=int, default=0, help="first create and delete so many znodes"
    )
    parser.add_argument("--differences", type=int, default=1, help="go on until so many were found")
    args = parser.parse_args()
    differ = Differ(args.left, args.right, args.seed, args.differences)
    differ.setup()
    differ.age(args.aged)
    try:
        for n in range(args.ops):
            differ.step(n)
    except SystemExit:
        print(
            f"differ: again: differ.py {args.left} {args.right} --seed {args.seed} --ops {n + 1} --aged {args.aged} (on fresh servers)"
        )
        raise
    print(f"differ: {differ.calls} operations and {differ.events} events alike, seed {args.seed}")


if __name__ == "__main__":
    main()

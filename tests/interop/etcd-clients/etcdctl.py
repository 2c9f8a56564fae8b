#!/usr/bin/env python3
"""Tests common etcdctl commands: etcdctl.py ETCDCTL HOST:PORT[,HOST:PORT...] [CHECK...]"""

import base64
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import uuid

from checks import PATIENCE, LeftOut, check, eventually, run_all


class Failed(Exception):
    """etcdctl failed. The exception holds its output."""


class World:
    """A separate key prefix for one check."""

    def __init__(self):
        self.root = "interop-%s/" % uuid.uuid4().hex
        self.left = []

    def key(self, name):
        return self.root + name


def command(words, endpoints=None):
    return [
        ETCDCTL,
        "--endpoints",
        endpoints or HOSTS,
        "--command-timeout",
        "%ss" % PATIENCE,
        *map(str, words),
    ]


def ctl(*words, given="", endpoints=None):
    """Runs a command and returns its output lines."""
    done = subprocess.run(
        command(words, endpoints), input=given, capture_output=True, text=True, timeout=2 * PATIENCE
    )
    if done.returncode:
        said = [
            line
            for line in (done.stdout + done.stderr).splitlines()
            if not line.startswith('{"level"')
        ]
        raise Failed("etcdctl %s: %s" % (" ".join(map(str, words)), "\n".join(said)))
    return done.stdout.splitlines()


def data(*words, **how):
    return json.loads("\n".join(ctl("-w", "json", *words, **how)))


def refused(text, *words, **how):
    try:
        printed = ctl(*words, **how)
    except Failed as why:
        assert text in str(why), "%r was expected, not: %s" % (text, why)
        return
    raise AssertionError("%s was not refused but printed %s" % (words, printed))


def same(found, wanted):
    assert found == wanted, "%r was expected, not %r" % (wanted, found)


class Running:
    """A command that runs until it is stopped."""

    def __init__(self, *words, endpoints=None):
        self.output = tempfile.TemporaryFile("w+")
        self.process = subprocess.Popen(
            command(words, endpoints),
            stdin=subprocess.PIPE,
            stdout=self.output,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def lines(self):
        self.output.seek(0)
        return self.output.read().splitlines()

    def say(self, line):
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def wait_for(self, *wanted):
        """Waits until these lines have been printed in order. Other lines may come between them."""

        def came():
            rest = iter(self.lines())
            return all(any(re.search(want, line) for line in rest) for want in wanted)

        try:
            eventually(came)
        except AssertionError:
            raise AssertionError("%s was expected, not %s" % (wanted, self.lines()))

    def __enter__(self):
        return self

    def __exit__(self, *why):
        self.process.terminate()
        self.process.wait(PATIENCE)


@check
def put_get_del(world):
    a, b, c = (world.key(name) for name in "abc")
    same(ctl("put", a, "1"), ["OK"])
    same(ctl("put", b, given="from stdin"), ["OK"])
    same(ctl("put", a, "2", "--prev-kv"), ["OK", a, "1"])
    same(ctl("put", a, "--ignore-value"), ["OK"])
    refused("etcdserver: key not found", "put", c, "--ignore-value")
    refused("etcdserver: requested lease not found", "put", c, "1", "--lease", "7badcafe")
    same(ctl("get", a), [a, "2"])
    same(ctl("get", a, "--print-value-only"), ["2"])
    same(ctl("get", world.root, "--prefix", "--keys-only"), [a, "", b, ""])
    same(
        ctl("get", world.root, "--prefix", "--order", "DESCEND", "--sort-by", "VALUE"),
        [b, "from stdin", a, "2"],
    )
    same(
        ctl(
            "get", world.root, "--prefix", "--order", "ASCEND", "--sort-by", "MODIFY", "--limit", 1
        ),
        [b, "from stdin"],
    )
    same(ctl("get", a, c, "--consistency", "s")[0], a)
    same(ctl("get", "--from-key", b, "--limit", 1), [b, "from stdin"])
    same(ctl("get", c), [])
    found = data("get", a)
    revision = found["header"]["revision"]
    same(
        (found["count"], found["kvs"][0]["version"], base64.b64decode(found["kvs"][0]["value"])),
        (1, 3, b"2"),
    )
    same(ctl("get", a, "--rev", found["kvs"][0]["create_revision"]), [a, "1"])
    refused(
        "etcdserver: mvcc: required revision is a future revision",
        "get",
        a,
        "--rev",
        revision + 1000,
    )
    fields = dict(
        line.split(" : ")
        for line in ctl("get", world.root, "--prefix", "--count-only", "-w", "fields")
    )
    same((fields['"Count"'], fields['"More"']), ("2", "false"))
    same(ctl("del", a, "--prev-kv"), ["1", a, "2"])
    same(ctl("del", a), ["0"])
    same(ctl("del", world.root, "--prefix"), ["1"])


@check
def get_as_stream(world):
    if VERSION < (3, 7):
        raise LeftOut("this etcdctl does not know it")
    with open(os.path.join(tempfile.gettempdir(), "interop-%s" % uuid.uuid4().hex), "w+") as value:
        os.unlink(value.name)
        value.write("x" * 100_000)
        for n in range(30):
            value.seek(0)
            subprocess.run(
                command(["put", world.key("%02d" % n)]),
                stdin=value,
                stdout=subprocess.DEVNULL,
                check=True,
            )
    lines = ctl("get", world.root, "--prefix", "--stream")
    same(lines[::2], [world.key("%02d" % n) for n in range(30)])
    same(set(lines[1::2]), {"x" * 100_000})


@check
def txn(world):
    a, b = world.key("a"), world.key("b")
    ask = 'create("%s") = "0"\n\nput %s 1\nget %s\n\nget %s\ndel %s\n\n' % (a, a, a, a, a)
    same(ctl("txn", given=ask), ["SUCCESS", "", "OK", "", a, "1"])
    same(ctl("txn", given=ask), ["FAILURE", "", a, "1", "", "1"])
    ctl("put", a, "1")
    ask = 'value("%s") = "1"\nversion("%s") < "2"\nmod("%s") > "1"\n\nput %s "two words"\n\n\n' % (
        a,
        a,
        a,
        b,
    )
    same(ctl("txn", given=ask), ["SUCCESS", "", "OK"])
    same(ctl("get", b, "--print-value-only"), ["two words"])
    refused(
        "etcdserver: duplicate key given in txn request",
        "txn",
        given="\nput %s 1\nput %s 2\n\n\n" % (a, a),
    )


@check
def watch(world):
    a, b = world.key("a"), world.key("b")
    first = data("put", a, "1")["header"]["revision"]
    with (
        Running("watch", world.root, "--prefix", "--rev", first, "--prev-kv") as every,
        Running(
            "watch",
            "--progress-notify",
            a,
            "--rev",
            first,
            "--",
            "sh",
            "-c",
            "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY",
        ) as told,
        Running("watch", "-i") as asked,
    ):
        ctl("put", b, "2"), ctl("put", a, "3"), ctl("del", a)
        every.wait_for(
            "^PUT$",
            a,
            "^1$",
            "^PUT$",
            b,
            "^2$",
            "^PUT$",
            a,
            "^1$",
            a,
            "^3$",
            "^DELETE$",
            a,
            "^3$",
            a,
        )
        told.wait_for("PUT.*%s" % a, "PUT.*%s" % a, "DELETE.*%s" % a)
        asked.say("watch %s --rev %s" % (a, first))
        asked.wait_for("^PUT$", a, "^1$", "^DELETE$")
        asked.say("progress")
        asked.wait_for("^DELETE$", "progress notify: [0-9]+")


@check
def lease(world):
    granted = ctl("lease", "grant", 100)[0]
    id = re.fullmatch(r"lease ([0-9a-f]{16}) granted with TTL\(100s\)", granted).group(1)
    ctl("put", world.key("a"), "1", "--lease", id)
    same(ctl("put", world.key("a"), "2", "--ignore-lease"), ["OK"])
    told = ctl("lease", "timetolive", id, "--keys")[0]
    assert re.fullmatch(
        r"lease %s granted with TTL\(100s\), remaining\((100|9\d)s\), attached keys\(\[%sa\]\)"
        % (id, world.root),
        told,
    ), told
    listed = ctl("lease", "list")
    assert re.fullmatch(r"found \d+ leases", listed[0]) and id in listed[1:], listed
    same(ctl("lease", "keep-alive", "--once", id), ["lease %s keepalived with TTL(100)" % id])
    with Running("lease", "keep-alive", id) as kept:
        kept.wait_for(r"lease %s keepalived with TTL\(100\)" % id)
        same(ctl("lease", "revoke", id), ["lease %s revoked" % id])
    same(ctl("get", world.key("a")), [])
    same(ctl("lease", "timetolive", id), ["lease %s already expired" % id])
    refused("etcdserver: requested lease not found", "lease", "revoke", id)


@check
def lock(world):
    name = world.key("lock")
    same(ctl("lock", name, "--", "sh", "-c", "echo held"), ["held"])
    with Running("lock", name) as first:
        first.wait_for(name + "/[0-9a-f]+")
        with Running("lock", name, "echo", "second") as second:
            eventually(lambda: len(ctl("get", name, "--prefix", "--keys-only")) == 4)
            same(second.lines(), [])
            first.__exit__()
            second.wait_for("^second$")


@check
def elect(world):
    name = world.key("vote")
    with Running("elect", name, "one") as first, Running("elect", name, "--listen") as watcher:
        first.wait_for(name + "/[0-9a-f]+", "^one$")
        with Running("elect", name, "two") as second:
            watcher.wait_for("^one$")
            first.__exit__()
            second.wait_for("^two$")
            watcher.wait_for("^one$", "^two$")


@check
def make_mirror(world):
    ctl("put", world.key("old"), "1")
    copy = "copy-" + world.root
    with Running("make-mirror", HOSTS.split(",")[0], "--prefix", world.root, "--dest-prefix", copy):
        eventually(lambda: ctl("get", copy + "old") == [copy + "old", "1"])
        ctl("put", world.key("new"), "2"), ctl("del", world.key("old"))
        eventually(lambda: ctl("get", copy, "--prefix") == [copy + "new", "2"])


@check
def compaction_and_defrag(world):
    old = data("put", world.key("a"), "1")["header"]["revision"]
    new = data("put", world.key("a"), "2")["header"]["revision"]
    same(ctl("compaction", new, "--physical"), ["compacted revision %s" % new])
    refused(
        "etcdserver: mvcc: required revision has been compacted",
        "get",
        world.key("a"),
        "--rev",
        old,
    )
    refused("etcdserver: mvcc: required revision has been compacted", "compaction", old)
    with Running("watch", world.key("a"), "--rev", old) as late:
        late.wait_for("required revision has been compacted")
    done = ctl("defrag", "--cluster")
    assert done and all("Finished defragmenting etcd member" in line for line in done), done


@check
def endpoints(world):
    count = len(ctl("member", "list"))
    healthy = data("endpoint", "health", "--cluster")
    same([one["health"] for one in healthy], [True] * count)
    status = data("endpoint", "status", "--cluster")
    same(len({one["Status"]["leader"] for one in status}), 1)
    assert all(one["Status"]["dbSize"] > 0 and one["Status"]["version"] for one in status), status
    rows = ctl("endpoint", "status", "--cluster", "-w", "table")
    same(len(rows), count + 4)


@check
def hashkv(world):
    revision = data("put", world.key("a"), "1")["header"]["revision"]
    for endpoint in HOSTS.split(","):
        # Ensures that this member has applied the write.
        ctl("get", world.key("a"), endpoints=endpoint)
    same(
        len(
            {
                one["HashKV"]["hash"]
                for one in data("endpoint", "hashkv", "--cluster", "--rev", revision)
            }
        ),
        1,
    )


@check
def member_list(world):
    for line in ctl("member", "list"):
        id, state, name, peers, clients, learner = line.split(", ")
        assert int(id, 16) and state == "started" and name and learner == "false", line
        assert re.fullmatch(r"https?://.*:\d+", peers) and re.fullmatch(
            r"https?://.*:\d+", clients
        ), line


@check
def member_changes(world):
    url = "http://127.0.0.1:1"
    name = "interop-" + uuid.uuid4().hex
    said = ctl("member", "add", name, "--learner", "--peer-urls", url)
    id = re.match(r"Member ([0-9a-f]+) added (as learner )?to cluster", said[0]).group(1)
    try:
        assert (
            'ETCD_INITIAL_CLUSTER_STATE="existing"' in said and 'ETCD_NAME="%s"' % name in said
        ), said
        refused("already exist", "member", "add", "other", "--peer-urls", url)
        refused(
            "can only promote a learner member which is in sync with leader",
            "member",
            "promote",
            id,
        )
        assert (
            "updated in cluster"
            in ctl("member", "update", id, "--peer-urls", "http://127.0.0.1:2")[0]
        )
        assert any(
            line.startswith("%s, unstarted, , http://127.0.0.1:2, , true" % id)
            for line in ctl("member", "list")
        )
    finally:
        assert "removed from cluster" in ctl("member", "remove", id)[0]
    refused("etcdserver: member not found", "member", "remove", id)


@check
def move_leader(world):
    status = data("endpoint", "status", "--cluster")
    if len(status) < 2:
        raise LeftOut("a single node cannot transfer leadership")
    leader = status[0]["Status"]["leader"]
    ids = {one["Status"]["header"]["member_id"]: one["Endpoint"] for one in status}
    next_one = next(id for id in ids if id != leader)
    told = ctl("move-leader", "%x" % next_one, endpoints=ids[leader])
    same(told, ["Leadership transferred from %x to %x" % (leader, next_one)])
    eventually(
        lambda: (
            {one["Status"]["leader"] for one in data("endpoint", "status", "--cluster")}
            == {next_one}
        )
    )


@check
def snapshot(world):
    ctl("put", world.key("a"), "1")
    with tempfile.TemporaryDirectory() as folder:
        file = os.path.join(folder, "snapshot.db")
        assert "Snapshot saved at" in " ".join(
            ctl("snapshot", "save", file, endpoints=HOSTS.split(",")[0])
        )
        with open(file, "rb") as saved:
            whole = saved.read()
        same(len(whole) % 512, 32)
        same(hashlib.sha256(whole[:-32]).digest(), whole[-32:])
        if VERSION < (3, 6):  # Newer releases moved these commands to etcdutl.
            status = data("snapshot", "status", file)
            assert status["totalKey"] > 0 and status["revision"] > 1, status
            ctl("snapshot", "restore", file, "--data-dir", os.path.join(folder, "restored"))


@check
def alarms(world):
    same(ctl("alarm", "list"), [])
    same(ctl("alarm", "disarm"), [])


@check
def downgrade(world):
    if VERSION < (3, 6):
        raise LeftOut("this etcdctl does not know it")
    refused("etcdserver: invalid downgrade target version", "downgrade", "validate", "3.1.0")
    assert "Downgrade cancel success" in ctl("downgrade", "cancel")[0]


@check
def auth_status(world):
    lines = ctl("auth", "status")
    same(lines[0], "Authentication Status: false")
    assert re.fullmatch(r"AuthRevision: \d+", lines[1]), lines


@check
def users_and_roles(world):
    user, role = "u" + uuid.uuid4().hex, "r" + uuid.uuid4().hex
    same(ctl("role", "add", role), ["Role %s created" % role])
    same(
        ctl("role", "grant-permission", role, "readwrite", world.root, "--prefix"),
        ["Role %s updated" % role],
    )
    same(ctl("role", "grant-permission", role, "read", "k"), ["Role %s updated" % role])
    assert any(world.root in line for line in ctl("role", "get", role))
    same(
        ctl("role", "revoke-permission", role, "k"),
        ["Permission of key k is revoked from role %s" % role],
    )
    same(ctl("user", "add", user + ":secret"), ["User %s created" % user])
    refused("etcdserver: user name already exists", "user", "add", user + ":secret")
    same(ctl("user", "grant-role", user, role), ["Role %s is granted to user %s" % (role, user)])
    same(ctl("user", "get", user), ["User: " + user, "Roles: " + role])
    same(ctl("user", "passwd", user, "--interactive=false", given="other\n"), ["Password updated"])
    assert user in ctl("user", "list") and role in ctl("role", "list")
    root = {"root"} <= set(ctl("user", "list"))
    if not root:
        same(ctl("user", "add", "root:root"), ["User root created"])
    same(ctl("auth", "enable"), ["Authentication Enabled"])
    try:
        refused("etcdserver: user name is empty", "get", "a")
        same(ctl("--user", user + ":other", "put", world.key("a"), "1"), ["OK"])
        refused("etcdserver: permission denied", "--user", user + ":other", "put", "a", "1")
        refused(
            "etcdserver: authentication failed", "--user", user + ":wrong", "get", world.key("a")
        )
        same(
            ctl("--user", "root:root", "user", "revoke-role", user, role),
            ["Role %s is revoked from user %s" % (role, user)],
        )
        refused("etcdserver: permission denied", "--user", user + ":other", "get", world.key("a"))
    finally:
        same(ctl("--user", "root:root", "auth", "disable"), ["Authentication Disabled"])
    same(ctl("user", "delete", user), ["User %s deleted" % user])
    same(ctl("role", "delete", role), ["Role %s deleted" % role])


if __name__ == "__main__":
    ETCDCTL, HOSTS = sys.argv[1:3]
    version = subprocess.run(
        [ETCDCTL, "version"], capture_output=True, text=True, check=True
    ).stdout.split()[2]
    VERSION = tuple(int(part) for part in version.split("."))
    run_all("etcdctl-" + version, World, sys.argv[3:])

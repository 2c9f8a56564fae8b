#!/usr/bin/env python3
"""Sends the same seeded random HTTP requests to etcd and to quorate, and compares every response.

usage: web.py gateway|v2 ETCD OURS [--ops N] [--seed N]

`gateway` asks /v3 of etcd 3.7, `v2` asks /v2/keys of an etcd 3.5 that was started with --enable-v2.
Both servers must be fresh. KNOWN lists what is not compared or not sent, and why. Ends with 1 at
the first difference."""

import argparse
import base64
import http.client
import json
import random
import re
import socket
import sys
import threading
import time
from urllib.parse import quote, urlencode

KNOWN = """
gateway:
- the words with which JSON is refused: they are those of Go's parser
- a stream's request that is no JSON: etcd takes it for the stream's end (not sent)
- cluster and member ids, terms, and a second of a lease's time; an error's text comes a second time for clients of 3.5
v2:
- where an index begins: etcd counts its members among the keys
- a directory's time to live can be changed here, as etcd's documentation has it; 3.5 answers with an internal error: not sent
- whoever waits for a path below a directory that is deleted is told here, whether or not there was something at that path;
  etcd's answer depends on when it was asked: such deletions are not made while somebody waits
- whoever waits from an index of the past for /ab is told in etcd that the directory /a was deleted: not sent
- a stream that begins with an event of the past ends with that event in etcd, and goes on here: not sent
- a node with a second to live ends within half a second of its time, so nothing else is done meanwhile
"""

PATIENCE = 20


class Side:
    def __init__(self, address):
        self.address, self.start, self.conn = address, 0, None

    def ask(self, verb, target, body=None, headers=None):
        self.conn = self.conn or http.client.HTTPConnection(self.address, timeout=PATIENCE)
        self.conn.request(verb, target, body, headers or {})
        answer = self.conn.getresponse()
        return answer.status, answer.headers, answer.read()


class Heard:
    """Collects a watcher's events in a background thread. `None` marks the end."""

    def __init__(self, side, target, plain):
        self.conn, self.said = http.client.HTTPConnection(side.address, timeout=3600), []
        self.conn.request("GET", target)
        answer = self.conn.getresponse()
        index = int(answer.headers["X-Etcd-Index"])
        self.head = (answer.status, index and index - side.start)

        def gather():
            try:
                for line in answer:
                    self.said.append(plain(side, line))
                self.said.append(None)
            except (OSError, ValueError, AttributeError, http.client.HTTPException):
                pass  # The test closed the connection.

        threading.Thread(target=gather, daemon=True).start()

    def end(self):
        if self.conn.sock:
            self.conn.sock.shutdown(socket.SHUT_RDWR)
        self.conn.close()


class Difference(Exception):
    pass


def same(what, left, right):
    if left != right:
        raise Difference("%s\n  etcd: %s\n  ours: %s" % (what, left, right))


class Keys:
    """Version 2."""

    PATHS = [
        "",
        "/a",
        "/a/b",
        "/a/b/c",
        "/a/_h",
        "/a/_h/x",
        "/b",
        "/b/q r",
        "/ab",
        "/b/ü",
        "/_top",
        "/a//b/",
        "/c/d/e/f",
    ]
    VALUES = ["", "x", "y", "a b&c=d", "é<", "long" * 300]

    def __init__(self, sides, rng):
        self.sides, self.rng, self.waits = sides, rng, []
        for side in sides:
            side.start = int(side.ask("GET", "/v2/keys/")[1]["X-Etcd-Index"])
        self.now = 0

    def plain(self, side, body):
        """Normalizes a response: indexes become relative to the server's starting index."""
        try:
            found = json.loads(body)
        except ValueError:
            return body.decode()

        def name(text):
            return re.sub(r"\d{20}", lambda digits: "#%d" % (int(digits[0]) - side.start), text)

        def walk(node):
            if isinstance(node, list):
                return [walk(one) for one in sorted(node, key=lambda one: one["key"])]
            if not isinstance(node, dict):
                return node
            out = {key: walk(value) for key, value in node.items()}
            for key in ("modifiedIndex", "createdIndex", "index"):
                if out.get(key):
                    out[key] -= side.start
            if "key" in out:
                out["key"] = name(out["key"])
            if "cause" in out:
                out["cause"] = re.sub(
                    r"(?<![#\d])\d+(?!\d)",
                    lambda n: "%d" % (int(n[0]) - side.start),
                    name(out["cause"]),
                )
            if "expiration" in out:
                out["expiration"], out["ttl"] = True, "%s" % (out.get("ttl", 0) > 50)
            return out

        return walk(found)

    def both(self, verb, path, form, indexes):
        """`form` goes into the URL or the body; `indexes` are parameters that count from each
        server's start."""
        answers = []
        in_body = verb in ("PUT", "POST") and self.rng.random() < 0.8
        for side in self.sides:
            all_of = dict(form, **{key: value + side.start for key, value in indexes.items()})
            text, target = urlencode(all_of), "/v2/keys" + quote(path)
            kind = {"Content-Type": "application/x-www-form-urlencoded"}
            asked = (target, text, kind) if in_body else (target + "?" + text, None, None)
            status, headers, body = side.ask(verb, *asked)
            # Go's router redirects to the clean path; quorate accepts either.
            if status in (301, 307):
                status, headers, body = side.ask(verb, re.sub("//+", "/", asked[0]), *asked[1:])
            index = int(headers["X-Etcd-Index"] or 0)
            has_term = [
                headers[name] is not None
                for name in ("X-Raft-Index", "X-Raft-Term", "X-Etcd-Cluster-Id")
            ]
            answers.append((status, index and index - side.start, has_term, self.plain(side, body)))
        what = "%s %s %s %s" % (verb, path, form, indexes)
        same(what, *answers)
        self.now = answers[0][1] or self.now
        return answers[0]

    def step(self):
        rng = self.rng
        path = rng.choice(self.PATHS)
        form, indexes = {}, {}

        def maybe(chance, name, *values):
            if rng.random() < chance:
                form[name] = rng.choice(values)

        verb = rng.choices(
            ["GET", "PUT", "POST", "DELETE", "HEAD", "wait", "expire"], [30, 50, 8, 14, 1, 4, 0.2]
        )[0]
        if verb == "wait":
            return self.wait(path)
        if verb == "expire":
            return self.expire()
        maybe(0.3, "recursive", "true", "1", "false", "yes" if rng.random() < 0.05 else "true")
        maybe(0.1, "sorted", "true")
        maybe(0.25, "dir", "true", "true", "false")
        if verb != "GET":
            maybe(0.9, "value", *self.VALUES)
            maybe(
                0.12,
                "prevExist",
                "true",
                "false",
                "true",
                "maybe" if rng.random() < 0.1 else "false",
            )
            maybe(0.12, "prevValue", "x", "y", "x", "")
            maybe(0.1, "ttl", "", "100", "200", "x" if rng.random() < 0.1 else "100")
            maybe(0.05, "refresh", "true", "false")
            maybe(0.05, "noValueOnSuccess", "true")
            if rng.random() < 0.12:
                indexes["prevIndex"] = rng.randint(max(1, self.now - 8), self.now + 1)
        elif rng.random() < 0.1:
            form["quorum"] = "true"
        if verb == "DELETE" and self.waits:
            form.pop("recursive", None)
            form.pop("dir", None)
        if (
            verb == "PUT"
            and form.get("prevExist") == "true"
            and not form.get("value")
            and form.get("refresh") != "true"
        ):
            form["value"] = "x"  # Otherwise this might update a directory's TTL.
        if form.get("refresh") == "true" and form.get("prevExist") == "true":
            form.pop("prevExist")
        self.both(verb, path, form, indexes)
        self.collect()

    def wait(self, path):
        rng = self.rng
        since = rng.choice([None, None, rng.randint(max(1, self.now - 1100), self.now + 3)])
        form = {"wait": "true"}
        if rng.random() < 0.6:
            form["recursive"] = "true"
        if since is None and rng.random() < 0.3:
            form["stream"] = "true"
        path = path.replace("//", "/").rstrip("/").replace("/ab", "/a")
        self.waits.append(self.listen(path, form, since))
        self.collect()

    def listen(self, path, form, since):
        what = "GET %s %s since %s" % (path, form, since)
        heard = []
        for side in self.sides:
            more = {} if since is None else {"waitIndex": since + side.start}
            heard.append(
                Heard(
                    side, "/v2/keys" + quote(path) + "?" + urlencode(dict(form, **more)), self.plain
                )
            )
        same(what, *[one.head for one in heard])
        return [what, heard, 12]

    def collect(self):
        """Compares the events that the watchers have received. Each watcher is closed after a few
        steps."""
        for wait in self.waits:
            what, heard, _ = wait
            until = time.time() + 5
            while len(heard[0].said) != len(heard[1].said) and time.time() < until:
                time.sleep(0.002)
            same("the responses to " + what, *[one.said for one in heard])
            wait[2] -= 1
            if wait[2] < 0:
                self.end(wait)
        self.waits = [wait for wait in self.waits if wait[2] >= 0]

    def end(self, wait):
        time.sleep(0.02)
        same("the final responses to " + wait[0], *[one.said for one in wait[1]])
        [one.end() for one in wait[1]]

    def expire(self):
        """Both servers expire a node with a TTL of one second."""
        [self.end(wait) for wait in self.waits]
        self.waits = []
        path = "/mortal"
        self.both("PUT", path + "/x", {"value": "v"}, {})
        self.both("DELETE", path, {"recursive": "true"}, {})
        self.both("PUT", path, {"dir": "true", "ttl": "1"}, {})
        self.both("PUT", path + "/x", {"value": "v"}, {})
        wait = self.listen(path, {"wait": "true"}, self.now + 1)
        until = time.time() + PATIENCE
        while any(None not in one.said for one in wait[1]) and time.time() < until:
            time.sleep(0.01)
        self.end(wait)
        self.both("GET", path, {}, {})


class Gateway:
    """/v3 in JSON."""

    KEYS = [b"a", b"b", b"a/1", b"a/2", b"b/\xff", b"c", b""]
    ENDS = [None, None, b"b", b"c", b"\0", b"a"]

    def __init__(self, sides, rng):
        self.sides, self.rng, self.now = sides, rng, 1

    def plain(self, body):
        try:
            found = [json.loads(line) for line in body.splitlines()]
        except ValueError:
            return body.decode()

        def walk(node):
            if isinstance(node, list):
                return [walk(one) for one in node]
            if not isinstance(node, dict):
                return node
            out = {key: walk(value) for key, value in node.items()}
            if "code" in out and "message" in out:
                out = {"code": out["code"], "message": out["message"]}
            for key in ("cluster_id", "member_id", "raft_term"):
                out.pop(key, None)
            return out

        return walk(found)

    def both(self, path, text, verb="POST"):
        answers = []
        for side in self.sides:
            status, headers, body = side.ask(verb, path, text)
            found = self.plain(body)
            if status == 400 and isinstance(found, list) and found and found[0].get("code") == 3:
                message = found[0].get("message", "")
                if not message.startswith("etcdserver:"):
                    found = "refused JSON"
            answers.append((status, (headers["Content-Type"] or "").split(";")[0], found))
        same("%s %s %s" % (verb, path, text), *answers)
        found = answers[0][2]
        if isinstance(found, list) and found and "header" in found[0]:
            self.now = int(found[0]["header"].get("revision", self.now))

    def range(self):
        rng = self.rng
        end = rng.choice(self.ENDS)
        out = {"key": self.text(rng.choice(self.KEYS))}
        if end is not None:
            out["range_end" if rng.random() < 0.5 else "rangeEnd"] = self.text(end)
        for name, values in (
            ("limit", [1, "2", "0"]),
            ("revision", [self.now, str(max(1, self.now - 3)), self.now + 5]),
            ("sort_order", ["ASCEND", "DESCEND", 1, "NONE"]),
            ("sort_target", ["KEY", "VERSION", "MOD", 4]),
            ("serializable", [True, False]),
            ("keys_only", [True]),
            ("count_only", [True]),
            ("min_mod_revision", ["3"]),
        ):
            if rng.random() < 0.12:
                out[name] = rng.choice(values)
        if out.get("sort_target") and out.get("sort_target") != "MOD":
            out["sort_target"] = "KEY"  # Ties may come in any order.
        return out

    def text(self, key):
        return base64.b64encode(key).decode()

    def put(self):
        rng = self.rng
        out = {
            "key": self.text(rng.choice(self.KEYS)),
            "value": self.text(rng.choice([b"", b"v", b"<&>", b"w" * 200])),
        }
        for name in (rng.choice(["prev_kv", "prevKv"]), "ignore_value"):
            if rng.random() < 0.08:
                out[name] = True
        if rng.random() < 0.05:
            out["lease"] = rng.choice(["77", 5, "0"])
        return out

    def delete(self):
        out = self.range()
        return {
            key: value for key, value in out.items() if key in ("key", "range_end", "rangeEnd")
        } | {"prev_kv": True}

    def grant(self):
        return {"TTL": "500", "ID": self.rng.choice(["77", 5, "78"])}

    def txn(self):
        rng = self.rng
        compare = {
            "key": self.text(rng.choice(self.KEYS[:-1])),
            "target": rng.choice(["VERSION", "MOD", "CREATE", "VALUE"]),
            "result": rng.choice(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]),
        }
        of = {
            "VERSION": "version",
            "MOD": "mod_revision",
            "CREATE": "create_revision",
            "VALUE": "value",
        }[compare["target"]]
        compare[of] = self.text(b"v") if of == "value" else rng.choice(["0", "1", str(self.now)])

        def op():
            return rng.choice(
                [
                    lambda: {"request_put": self.put()},
                    lambda: {"requestRange": self.range()},
                    lambda: {"request_delete_range": self.delete()},
                ]
            )()

        return {
            "compare": [compare][: rng.randint(0, 1)],
            "success": [op() for _ in range(rng.randint(0, 2))],
            "failure": [op() for _ in range(rng.randint(0, 2))],
        }

    def step(self):
        rng = self.rng
        path, make = rng.choices(
            [
                ("/v3/kv/put", self.put),
                ("/v3/kv/range", self.range),
                ("/v3/kv/deleterange", self.delete),
                ("/v3/kv/txn", self.txn),
                ("/v3/kv/compaction", lambda: {"revision": str(rng.randint(0, self.now + 1))}),
                ("/v3/lease/grant", self.grant),
                ("/v3/lease/revoke", lambda: {"ID": rng.choice(["77", 5, "78"])}),
                ("/v3/kv/lease/revoke", lambda: {"ID": "5"}),
                ("/v3/lease/timetolive", lambda: {"ID": "99"}),
                ("/v3/lease/keepalive", lambda: {"ID": rng.choice(["77", "99"])}),
                ("/v3/auth/status", dict),
                ("/v3/auth/user/get", lambda: {"name": "nobody"}),
                ("/v3/auth/enable", dict),
                ("/v3/auth/authenticate", lambda: {"name": "a", "password": "b"}),
                ("/v3/nothing", dict),
                ("/v3/cluster/member/remove", lambda: {"ID": "12"}),
            ],
            [30, 25, 8, 25, 0.5, 2, 1, 1, 1, 2, 1, 1, 0.5, 0.5, 0.5, 0.5],
        )[0]
        text = json.dumps(make())
        if rng.random() < 0.04 and path.startswith("/v3/kv"):
            at = rng.randrange(len(text))
            text = text[:at] + rng.choice(["", "}", '"', "[", "0", "nul"]) + text[at + 1 :]
        self.both(path, text, "POST" if rng.random() < 0.99 else rng.choice(["GET", "PUT", "HEAD"]))


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("what", choices=["gateway", "v2"])
    parser.add_argument("sides", nargs=2)
    parser.add_argument("--ops", type=int, default=5000)
    parser.add_argument("--seed", type=int, default=1)
    said = parser.parse_args()
    world = {"gateway": Gateway, "v2": Keys}[said.what](
        [Side(at) for at in said.sides], random.Random(said.seed)
    )
    began = time.time()
    for step in range(said.ops):
        try:
            world.step()
        except Difference as why:
            sys.exit(
                "web.py: DIFFERENCE, %s, seed %d, step %d: %s" % (said.what, said.seed, step, why)
            )
    print(
        "web.py: %s, %d requests compared in %.0f s, seed %d, differences: 0"
        % (said.what, said.ops, time.time() - began, said.seed)
    )


if __name__ == "__main__":
    main()

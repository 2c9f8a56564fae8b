"""Sends the same random requests to Consul and to quorate, and compares status, headers and bodies.

Generated ids are mapped to each other, and indexes are compared by their order. KNOWN lists the
permitted differences with their reasons. Occasionally a blocking query runs on both sides: if it
wakes in Consul, it must wake in quorate."""

import argparse
import bisect
import http.client
import json
import random
import re
import sys
import threading
import time
import urllib.parse

UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
TXN_OPS_MAX = 64
INDEXES = {"CreateIndex", "ModifyIndex"}
HEADERS = [
    "Content-Type",
    "X-Consul-Index",
    "X-Consul-Knownleader",
    "X-Consul-Lastcontact",
    "X-Consul-Default-Acl-Policy",
    "X-Consul-Effective-Consistency",
    "X-Consul-Query-Backend",
    "Allow",
    "Location",
    "X-Content-Type-Options",
    "Content-Security-Policy",
    "Vary",
    "X-Consul-Reason",
]

# Intended differences. Comments in the comparison refer to these names.
KNOWN = {
    "lock-index": "a lock's count never falls while its key lives, so that it fences; a plain write puts Consul's back to 0",
    "lock-write": "so a plain write that changes nothing else of such a key is none here, and it keeps its index",
    "check-tags": "a check shows the tags that its service has, not those that it had when the check was registered",
    "dc": "a query to a datacenter that does not exist has no index here",
    "lock-delay": "a transaction tells of every operation that fails, Consul only of lock delays if there are any",
    "decode-text": "JSON errors are worded differently; the status and the prefix are the same",
    "passing-order": "Consul changes the order of instances as it leaves out those that do not pass",
    "list-index": "the index of a list may be higher here, where deletions are forgotten, and never goes back",
    "unknown-fields": "unknown fields are ignored, because newer clients send them",
}


def shown(value):
    text = repr(value)
    return text if len(text) <= 600 else f"{text[:600]}.. ({len(text)} characters)"


class Side:
    def __init__(self, address):
        self.address, self.conn = address, None

    def ask(self, method, path, body=None):
        for again in range(2):
            try:
                self.conn = self.conn or http.client.HTTPConnection(self.address, timeout=30)
                self.conn.request(method, path, body)
                response = self.conn.getresponse()
                return response.status, response.headers, response.read()
            except (http.client.HTTPException, OSError):
                self.conn = None
                if again:
                    raise


class Order:
    """Pairs of corresponding indexes, which must have the same order on both sides."""

    def __init__(self):
        self.theirs, self.ours = [], []

    def fits(self, theirs, ours):
        at = bisect.bisect_left(self.theirs, theirs)
        if at < len(self.theirs) and self.theirs[at] == theirs:
            return self.ours[at] == ours
        below = at == 0 or self.ours[at - 1] < ours
        above = at == len(self.ours) or ours < self.ours[at]
        if below and above:
            self.theirs.insert(at, theirs)
            self.ours.insert(at, ours)
        return below and above


class Differ:
    def __init__(self, theirs, ours, seed):
        self.sides = [Side(theirs), Side(ours)]
        self.random = random.Random(seed)
        self.order, self.ids, self.sessions = Order(), {}, []
        self.modified, self.counts, self.failures, self.woken = {}, {}, [], [0, 0]
        # The servers have different node names.
        self.own = [
            json.loads(side.ask("GET", "/v1/agent/self")[2])["Config"] for side in self.sides
        ]

    def age(self, count):
        """Writes and deletes keys below the prefixes that the run uses: half one by one, and half
        as a tree."""
        single = [f"a/{number}-old" for number in range(count // 2)]
        tree = [f"b/old/{number}" for number in range(count - len(single))]
        ops = [{"KV": {"Verb": "set", "Key": key}} for key in single + tree]
        ops += [{"KV": {"Verb": "delete", "Key": key}} for key in single]
        ops += [{"KV": {"Verb": "delete-tree", "Key": "b/old/"}}]

        for side in self.sides:
            for first in range(0, len(ops), TXN_OPS_MAX):
                status, _, body = side.ask(
                    "PUT", "/v1/txn", json.dumps(ops[first : first + TXN_OPS_MAX])
                )
                if status != 200:
                    sys.exit(
                        f"{side.address} rejects a transaction that ages its state: {status} {shown(body)}"
                    )

    # Generating requests.

    def key(self):
        name = self.random.choice(["a", "b", "a/1", "a/2", "a/b/1", "b/", "c d", "ü", "a%2F3"])
        return urllib.parse.quote(name, safe="/%")

    def index_of(self, path):
        """The key's current index, or a wrong one."""
        known = self.modified.get(path, (0, 0))
        return self.random.choice([known, known, (0, 0), (1, 1)])

    def session(self):
        strange = ("11111111-2222-3333-4444-555555555555",) * 2
        return self.random.choice(self.sessions[-4:] + [strange]) if self.sessions else strange

    def kv(self):
        r, path = self.random, f"/v1/kv/{self.key()}"
        value = r.choice(["", "1", "22", "<&>", "x" * 600])
        index, session = self.index_of(path), self.session()
        return r.choice(
            [
                lambda: ("PUT", path, value),
                lambda: ("PUT", path, value),
                lambda: (
                    "PUT",
                    f"{path}?flags={r.choice(['0', '7', '18446744073709551615', 'x'])}",
                    value,
                ),
                lambda: ("PUT", [f"{path}?cas={i}" for i in index], value),
                lambda: ("PUT", [f"{path}?acquire={s}" for s in session], value),
                lambda: ("PUT", [f"{path}?acquire={s}" for s in session], value),
                lambda: ("PUT", [f"{path}?release={s}" for s in session], value),
                lambda: (
                    "PUT",
                    path + r.choice(["?acquire=", "?acquire=x", "?release=x", "?cas=1&acquire=2"]),
                    value,
                ),
                lambda: ("DELETE", path, None),
                lambda: ("DELETE", [f"{path}?cas={i}" for i in index], None),
                lambda: ("DELETE", f"/v1/kv/{r.choice(['a/', 'a', 'zz'])}?recurse", None),
                lambda: ("GET", path, None),
                lambda: ("GET", path, None),
                lambda: (
                    "GET",
                    path
                    + r.choice(["?raw", "?pretty", "?stale", "?consistent", "?index=1&wait=1ms"]),
                    None,
                ),
                lambda: ("GET", f"/v1/kv/{r.choice(['', 'a', 'a/', 'zz'])}?recurse", None),
                lambda: (
                    "GET",
                    f"/v1/kv/{r.choice(['', 'a', 'a/', 'zz'])}?keys"
                    + r.choice(["", "&separator=/"]),
                    None,
                ),
            ]
        )()

    def sessions_(self):
        r, session = self.random, self.session()
        node = [own["NodeName"] for own in self.own]
        wish = r.choice(
            [
                {},
                {"TTL": "15s"},
                {"Name": "n", "Behavior": "delete", "LockDelay": "0s"},
                {"LockDelay": 5},
                {"Checks": []},
                {"TTL": "5s"},
                {"TTL": "x"},
                {"Behavior": "x"},
                {"Node": "nowhere"},
                {"NodeChecks": ["q"]},
                {"LockDelay": "1ms", "NodeChecks": []},
                {"LockDelay": "0s", "Node": "ext-1", "NodeChecks": []},
            ]
        )
        return r.choice(
            [
                lambda: ("PUT", "/v1/session/create", json.dumps(wish)),
                lambda: ("PUT", "/v1/session/create", json.dumps(wish)),
                lambda: ("PUT", [f"/v1/session/destroy/{s}" for s in session], None),
                lambda: ("PUT", [f"/v1/session/renew/{s}" for s in session], None),
                lambda: ("GET", [f"/v1/session/info/{s}" for s in session], None),
                lambda: ("GET", [f"/v1/session/node/{n}" for n in node], None),
                lambda: ("GET", "/v1/session/list", None),
                lambda: (
                    r.choice(["PUT", "GET"]),
                    "/v1/session/" + r.choice(["renew/", "info/x", "destroy/x", "node/"]),
                    None,
                ),
            ]
        )()

    def catalog(self):
        r = self.random
        node, service = f"ext-{r.randint(1, 3)}", f"s{r.randint(1, 3)}"
        check = {
            "Node": node,
            "CheckID": f"c{r.randint(1, 2)}",
            "Name": "c",
            "Status": r.choice(["passing", "warning", "critical"]),
        }
        instance = {
            "ID": f"{service}-{r.randint(1, 2)}",
            "Service": service,
            "Port": r.choice([0, 80]),
            "Tags": r.choice([[], ["x"], ["x", "Y"]]),
            "Meta": r.choice([None, {"k": "<v>"}]),
        }
        entry = {
            "Node": node,
            "Address": f"10.0.0.{r.randint(1, 2)}",
            "NodeMeta": r.choice([None, {"a": "b"}]),
        }
        gone = r.choice([{}, {"ServiceID": instance["ID"]}, {"CheckID": check["CheckID"]}])
        return r.choice(
            [
                lambda: ("PUT", "/v1/catalog/register", json.dumps(entry)),
                lambda: ("PUT", "/v1/catalog/register", json.dumps({**entry, "Service": instance})),
                lambda: (
                    "PUT",
                    "/v1/catalog/register",
                    json.dumps(
                        {
                            **entry,
                            "Service": instance,
                            "Check": {**check, "ServiceID": instance["ID"]},
                        }
                    ),
                ),
                lambda: ("PUT", "/v1/catalog/register", json.dumps({**entry, "Check": check})),
                lambda: ("PUT", "/v1/catalog/register", r.choice(["", "x", "{}", '{"Node":"x"}'])),
                lambda: ("PUT", "/v1/catalog/deregister", json.dumps({"Node": node, **gone})),
                lambda: ("GET", f"/v1/catalog/node/{node}", None),
                lambda: ("GET", f"/v1/catalog/node-services/{node}", None),
                lambda: (
                    "GET",
                    f"/v1/catalog/service/{r.choice([service, service.upper(), 'none'])}"
                    + r.choice(["", "?tag=x", "?tag=y&tag=x"]),
                    None,
                ),
                lambda: (
                    "GET",
                    "/v1/catalog/"
                    + r.choice(
                        [
                            "nodes",
                            "services",
                            "nodes?node-meta=a:b",
                            "services?node-meta=a:b",
                            "datacenters",
                        ]
                    ),
                    None,
                ),
                lambda: (
                    "GET",
                    f"/v1/health/service/{service}"
                    + r.choice(["", "?passing", "?passing=x", "?tag=x"]),
                    None,
                ),
                lambda: (
                    "GET",
                    f"/v1/health/{r.choice(['node', 'checks'])}/{r.choice([node, service])}",
                    None,
                ),
                lambda: (
                    "GET",
                    f"/v1/health/state/{r.choice(['any', 'passing', 'critical', 'x'])}",
                    None,
                ),
            ]
        )()

    def agent(self):
        r = self.random
        service, check = f"g{r.randint(1, 2)}", f"t{r.randint(1, 2)}"
        status = r.choice(["passing", "warning", "critical"])
        ttl = {
            "TTL": "600s",
            **r.choice([{}, {"Status": status}, {"Notes": "n"}, {"CheckID": check, "Name": "own"}]),
        }
        instance = {
            "Name": service,
            "Port": r.choice([0, 80]),
            **r.choice([{}, {"Tags": ["x"]}, {"Meta": {"k": "v"}}, {"Address": "10.0.0.9"}]),
            **r.choice([{}, {"Check": ttl}, {"Checks": [ttl, {"TTL": "600s"}]}]),
        }
        lone = r.choice(
            [
                {"TTL": "600s", "Notes": "n"},
                {"TTL": "600s", "Status": status},
                {},
                {"TTL": "1s", "Interval": "1s"},
                {"TCP": "a:1"},
            ]
        )
        lone = {"Name": check, **lone, **r.choice([{}, {"ServiceID": service}])}
        some = r.choice([check, f"service:{service}", "none"])
        return r.choice(
            [
                lambda: (
                    "PUT",
                    "/v1/agent/service/register" + r.choice(["", "?replace-existing-checks"]),
                    json.dumps(instance),
                ),
                lambda: (
                    "PUT",
                    "/v1/agent/service/register",
                    r.choice(
                        [
                            "",
                            "{}",
                            '{"Name":"g","Address":"0.0.0.0"}',
                            '{"Name":"g","Check":{"HTTP":"x"}}',
                        ]
                    ),
                ),
                lambda: ("PUT", "/v1/agent/check/register", json.dumps(lone)),
                lambda: (
                    "PUT",
                    f"/v1/agent/{r.choice(['service', 'check'])}/deregister/{r.choice([service, some])}",
                    None,
                ),
                lambda: (
                    "PUT",
                    f"/v1/agent/check/{r.choice(['pass', 'warn', 'fail'])}/{some}{r.choice(['', '?note=a+b'])}",
                    None,
                ),
                lambda: (
                    "PUT",
                    f"/v1/agent/check/update/{some}",
                    json.dumps(
                        {
                            "Status": r.choice([status, "x"]),
                            "Output": r.choice(["", "o", "o" * 5000]),
                        }
                    ),
                ),
                lambda: (
                    "PUT",
                    f"/v1/agent/service/maintenance/{service}?"
                    + r.choice(
                        ["enable=true", "enable=false", "enable=true&reason=r", "enable=x", ""]
                    ),
                    None,
                ),
                lambda: (
                    "PUT",
                    "/v1/agent/maintenance?"
                    + r.choice(["enable=true", "enable=false", "enable=false", "enable="]),
                    None,
                ),
                lambda: (
                    "GET",
                    f"/v1/agent/{r.choice(['services', 'checks', 'service/' + service])}",
                    None,
                ),
                lambda: (
                    "GET",
                    f"/v1/agent/health/service/{r.choice(['id', 'name'])}/{r.choice([service, 'none'])}{r.choice(['', '?format=text'])}",
                    None,
                ),
            ]
        )()

    def txn(self):
        r = self.random

        def op(side, choice):
            verb, name, index, session = choice
            fields = {"Verb": verb, "Key": urllib.parse.unquote(name)}
            if verb in ("set", "cas", "lock", "unlock"):
                fields["Value"] = "eA=="
            if verb in ("cas", "delete-cas", "check-index"):
                fields["Index"] = index[side]
            if verb in ("lock", "unlock", "check-session"):
                fields["Session"] = session[side]
            return {"KV": fields}

        verbs = [
            "set",
            "cas",
            "lock",
            "unlock",
            "get",
            "get-or-empty",
            "get-tree",
            "delete",
            "delete-cas",
            "delete-tree",
            "check-index",
            "check-session",
            "check-not-exists",
        ]
        choices = []
        for _ in range(r.randint(0, 4)):
            name = r.choice(["a", "b", "a/1"])
            choices.append((r.choice(verbs), name, self.index_of(f"/v1/kv/{name}"), self.session()))
        return (
            "PUT",
            "/v1/txn",
            [json.dumps([op(side, choice) for choice in choices]) for side in (0, 1)],
        )

    def strange(self):
        r = self.random
        return r.choice(
            [
                lambda: (
                    r.choice(["POST", "PATCH", "OPTIONS", "DELETE"]),
                    r.choice(["/v1/kv/a", "/v1/catalog/nodes", "/v1/txn"]),
                    None,
                ),
                lambda: (
                    "GET",
                    r.choice(
                        [
                            "/",
                            "/v1",
                            "/v1/",
                            "/v1/nix",
                            "/nix",
                            "/v1/kv//a",
                            "/v1/kv/../kv/a",
                            "/v1/kv",
                            "/v1/kv/%01",
                            "/v1/kv/",
                        ]
                    ),
                    None,
                ),
                lambda: (
                    "GET",
                    "/v1/catalog/nodes?"
                    + r.choice(
                        [
                            "index=x",
                            "wait=x&index=1",
                            "stale&consistent",
                            "max_stale=x",
                            "dc=x",
                            "dc=dc1",
                        ]
                    ),
                    None,
                ),
            ]
        )()

    # Comparing responses.

    def same(self, theirs, ours, at=""):
        found = self.fits(theirs, ours, at)
        if not found and (not self.where or isinstance(theirs, dict) and len(self.where) == 1):
            # Report the innermost differing value first, then the object that contains it.
            self.where.append(
                f"at {at or 'the top'}\n  theirs {shown(theirs)}\n  ours   {shown(ours)}"
            )
        return found

    def fits(self, theirs, ours, at):
        if at.endswith(("LockIndex", "ServiceTags", "ContentHash")):
            return True  # lock-index, check-tags; those of instances are compared as their Tags
        name = at.rsplit(".", 1)[-1]
        if name in INDEXES and isinstance(theirs, int) and isinstance(ours, int):
            return theirs == ours == 0 or self.order.fits(theirs, ours)
        if isinstance(theirs, dict) and isinstance(ours, dict):
            if self.is_own(theirs) and self.is_own(ours, 1) and not self.of_agent:
                return True
            if ours.get("LockIndex") and theirs["LockIndex"] != ours["LockIndex"]:  # lock-write
                theirs, ours = ({**side, "ModifyIndex": 0} for side in (theirs, ours))
            return theirs.keys() == ours.keys() and all(
                self.same(theirs[k], ours[k], f"{at}.{k}") for k in theirs
            )
        if isinstance(theirs, list) and isinstance(ours, list):
            # lock-delay
            if at == ".Errors" and any(one["What"].endswith("due to lock delay") for one in theirs):
                failed = {one["OpIndex"] for one in ours}
                return all(one["OpIndex"] in failed for one in theirs)
            if at == "" and theirs and isinstance(theirs[0], dict) and "CheckID" in theirs[0]:
                theirs, ours = (
                    sorted(side, key=lambda one: (one["Node"], one["CheckID"]))
                    for side in (theirs, ours)
                )
            # passing-order
            if (
                at == ""
                and theirs
                and isinstance(theirs[0], dict)
                and {"Node", "Checks"} <= theirs[0].keys()
            ):
                theirs, ours = (
                    sorted(side, key=lambda one: (one["Node"]["Node"], one["Service"]["ID"]))
                    for side in (theirs, ours)
                )
            if at.endswith(".Checks"):
                theirs, ours = (
                    sorted(side, key=lambda one: one["CheckID"]) for side in (theirs, ours)
                )
            if "Tags" in at or at.count(".") == 1 and "." in at and at != ".Results":
                theirs, ours = (sorted(side, key=str) for side in (theirs, ours))
            elif at == "" and theirs and isinstance(theirs[0], dict) and "ID" in theirs[0]:
                mapped = {self.ids.get(one["ID"], one["ID"]): one for one in theirs}
                if len(mapped) == len(theirs) == len(ours) and all(
                    one["ID"] in mapped for one in ours
                ):
                    theirs = [mapped[one["ID"]] for one in ours]
            return len(theirs) == len(ours) and all(
                self.same(a, b, f"{at}[]") for a, b in zip(theirs, ours)
            )
        if isinstance(theirs, str) and isinstance(ours, str):
            theirs, ours = (
                re.sub(r"modify index \d+ != \d+", "modify index", side) for side in (theirs, ours)
            )
            return UUID.sub(lambda found: self.ids.get(found[0], found[0]), theirs) == ours
        return theirs == ours

    def is_own(self, fields, side=0):
        """Whether a record describes the server itself. Such records differ."""
        name = self.own[side]["NodeName"]
        return (
            fields.get("Node") == name and "LockDelay" not in fields or fields.get("ID") == "consul"
        )

    def compare(self, request, answers):
        (status, theirs, body), (our_status, ours, our_body) = answers
        self.where = []
        self.of_agent = str(request[1]).startswith("/v1/agent/")
        if status != our_status:
            return f"status {status} and {our_status}"
        for name in HEADERS:
            a, b = theirs.get(name), ours.get(name)
            if name == "X-Consul-Index" and a and b:
                if (int(a) > 1) != (int(b) > 1) and not str(request[1]).startswith(
                    "/v1/catalog/node"
                ):
                    return f"index {a} and {b}"
            elif name == "Allow" and a and b:
                if sorted(a.split(",")) != sorted(b.split(",")):
                    return f"{name}: {a} and {b}"
            elif a != b and "dc=x" not in str(request[1]):
                return f"{name}: {a} and {b}"
        if "json" in (theirs.get("Content-Type") or ""):
            theirs, ours = json.loads(body), json.loads(our_body)
            if str(request[1]).startswith("/v1/session/create"):
                self.ids[theirs["ID"]] = ours["ID"]
                self.sessions.append((theirs["ID"], ours["ID"]))
            return None if self.same(theirs, ours) else "bodies"
        texts = [text.decode(errors="replace") for text in (body, our_body)]
        for before in ("Request decode failed: ", "Failed to parse body: "):
            if all(text.startswith(before) for text in texts):
                return None  # decode-text
        return None if self.same(*texts) else "texts"

    def pick(self, value, side):
        return value[side] if isinstance(value, list) else value

    def step(self):
        kind = self.random.choices(
            [self.kv, self.sessions_, self.catalog, self.agent, self.txn, self.strange],
            [8, 3, 6, 5, 2, 1],
        )[0]
        request = kind()
        method, path, body = request
        answers = [
            s.ask(method, self.pick(path, n), self.pick(body, n)) for n, s in enumerate(self.sides)
        ]
        self.counts[kind.__name__] = self.counts.get(kind.__name__, 0) + 1
        why = self.compare(request, answers)
        if why:
            theirs, ours = (f"{status} {shown(body)}" for status, _, body in answers)
            self.failures.append(
                f"{why}: {request} "
                + ("\n  ".join(self.where) or f"\n  theirs {theirs}\n  ours   {ours}")
            )
        elif (
            method == "GET"
            and isinstance(path, str)
            and path.startswith("/v1/kv/")
            and "?" not in path
            and answers[0][0] == 200
        ):
            entries = [json.loads(answer[2])[0] for answer in answers]
            self.modified[path] = tuple(entry["ModifyIndex"] for entry in entries)
            # lock-write: from here on one may have a new index and the other not.
            if entries[1]["LockIndex"]:
                del self.modified[path]

    def wait(self):
        """Runs a blocking query on both sides during a change."""
        path = self.random.choice(
            [
                "/v1/kv/a",
                "/v1/kv/a/?recurse",
                "/v1/kv/zz",
                "/v1/session/list",
                "/v1/catalog/nodes",
                "/v1/catalog/services",
                "/v1/catalog/service/s1",
                "/v1/health/service/s2",
                "/v1/health/state/any",
                "/v1/catalog/node/ext-1",
            ]
        )
        seen = [side.ask("GET", path)[1]["X-Consul-Index"] for side in self.sides]
        woken, threads = [None, None], []

        def query(n):
            side = Side(self.sides[n].address)
            sign = "&" if "?" in path else "?"
            start = time.monotonic()
            side.ask("GET", f"{path}{sign}index={seen[n]}&wait=700ms")
            # Ignore wakeups before the change: Consul syncs an agent's registrations to its catalog
            # with a delay.
            woken[n] = 0.05 <= time.monotonic() - start < 0.6

        for n in (0, 1):
            threads.append(threading.Thread(target=query, args=(n,)))
            threads[-1].start()
        time.sleep(0.05)
        request = self.random.choice([self.kv, self.catalog])()
        for n, side in enumerate(self.sides):
            side.ask(request[0], self.pick(request[1], n), self.pick(request[2], n))
        for thread in threads:
            thread.join()
        self.woken[woken[0]] += 1
        if woken[0] and not woken[1]:
            self.failures.append(f"{path} wakes there and not here: {request}")


def main():
    args = argparse.ArgumentParser()
    args.add_argument("--ops", type=int, default=100_000)
    args.add_argument("--seed", type=int, default=1)
    args.add_argument("--aged", type=int, default=0, help="first write and delete so many keys")
    args.add_argument("theirs")
    args.add_argument("ours")
    args = args.parse_args()
    differ = Differ(args.theirs, args.ours, args.seed)
    if args.aged:
        differ.age(args.aged)
    for nth in range(args.ops):
        differ.step()
        if nth % 200 == 199:
            differ.wait()
        if len(differ.failures) >= 20:
            break
    print(
        f"seed {args.seed}: {sum(differ.counts.values())} requests {differ.counts}, "
        f"{sum(differ.woken)} queries that waited, {differ.woken[1]} woke; {len(differ.failures)} differences"
    )
    print("\n".join(differ.failures))
    sys.exit(bool(differ.failures))


main()

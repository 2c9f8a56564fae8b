#!/usr/bin/env python3
"""Sends the same requests to Consul's agents and datacenters and to quorate's: agents_differ.py
QUORATE CONSUL. Requires root.

Each side has three servers, two client agents, and a second datacenter, with the same names and
addresses. The test fails on a difference that KNOWN does not list. docs/consul-agents.md explains
those."""

import contextlib
import http.client
import json
import os
import re
import sys
import time

import dns.message
import dns.query
from checks import eventually
from lan import Lan, kill

UUID = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
# Only the types of these fields are compared.
VARYING = re.compile(
    r"(Create|Modify|Last|^)Index$|^(Version|Revision|BuildDate|LastContact|LastTerm|StableSince|Leader|LTime|ContentHash)$"
)
KNOWN = [
    r"agent/members .*\.(Port|Protocol|Delegate|Tags\.(segment|vsn_|expect|ft_|grpc_|wan_join))",
    r"agent/members\?wan=1 \.body",
    r"^left: members",
    r"autopilot/state .*\.Meta",  # Consul fills this in late.
    r"join/10.77.0.2:9 \.body",
    r"^server: .*join/10.77.0.[46]",
    r"status/leader\?dc=dc2 \.body",
    r"query/db/execute .*\.(Tags|Checks)$",
]


class Ours(Lan):
    def serve_alone(self, host, *flags):
        super().serve_alone(host, "-node", "server-" + host.address[-1], *flags)

    def serve_remote(self, host):
        self.serve_alone(host, "-datacenter", "dc2")


class Theirs(Lan):
    def consul(self, host, *flags):
        settings = "connect { enabled = false } performance { raft_multiplier = 1 } disable_update_check = true"
        # A follower may not have the newest write yet.
        settings += " dns_config { allow_stale = false }"
        host.consul = self.start(
            host,
            self.quorate,
            "agent",
            "-bind",
            host.address,
            "-data-dir",
            "data",
            "-hcl",
            settings,
            *flags,
        )

    def serve_alone(self, host, *flags):
        self.consul(
            host, "-server", "-client", host.address, "-node", "server-" + host.address[-1], *flags
        )

    def serve(self, server):
        self.serve_alone(
            server, "-bootstrap-expect", "3", "-retry-join", "10.77.0.1", "-retry-interval", "1s"
        )

    def serve_remote(self, host):
        self.serve_alone(
            host,
            "-datacenter",
            "dc2",
            "-bootstrap",
            "-retry-join-wan",
            "10.77.0.1",
            "-retry-interval-wan",
            "1s",
        )


def flatten(path, value):
    """Yields each leaf of a response with its path. Lists and maps by id are sorted by name."""
    if isinstance(value, dict) and value and all(re.fullmatch(UUID, key) for key in value):
        value = list(value.values())
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from flatten(
                f"{path}.{key}", type(item).__name__ if VARYING.search(key) else item
            )
    elif isinstance(value, list) and value:
        name = lambda item: str(
            [item.get(key) for key in ("Name", "Node", "Key")] if isinstance(item, dict) else item
        )
        for index, item in enumerate(sorted(value, key=lambda item: re.sub(UUID, "", name(item)))):
            yield from flatten(f"{path}[{index}]", item)
    else:
        yield (
            path,
            re.sub(UUID, "UUID", json.dumps(value))
            .replace('"leader"', '"voter"')
            .replace("rpc error making call: ", ""),
        )


def observe(lan):
    """Runs the requests, and returns the leaves of all responses."""
    seen, (server, *_, a, b, far) = {}, lan.hosts

    def ask(request, body=None, host=a, label="", fields=None):
        answer = host.ask(request, body, at="127.0.0.1" if host in (a, b) else host.address)
        shown = {field: answer.body[field] for field in fields} if fields else answer.body
        seen.update(
            flatten(
                label + re.sub(UUID, "UUID", request) + " ",
                {"status": answer.status, "body": shown},
            )
        )
        return answer.body

    def resolve(name, kind):
        with a.inside():
            response = dns.query.udp(
                dns.message.make_query(name, kind), "127.0.0.1", port=8600, timeout=15
            )
        seen[f"DNS {kind} {name}"] = str((response.rcode().name, sorted(map(str, response.answer))))

    def count(path):
        answer = a.ask("GET " + path)
        return len(answer.body) if answer.status == 200 else -1

    def tolerates_a_failure():
        """Consul's autopilot reports a healthy cluster even before it knows any server."""
        answer = a.ask("GET /v1/operator/autopilot/health")
        return answer.status == 200 and answer.body["FailureTolerance"] == 1

    lan.serve_remote(far)
    eventually(lambda: server.ask("GET /v1/status/leader", at=server.address).body, 60)
    lan.join(a), lan.join(b)
    eventually(
        lambda: (count("/v1/health/state/passing"), count("/v1/catalog/nodes?dc=dc2")) == (5, 1), 60
    )
    # Consul's gossip may reach this agent after the servers.
    eventually(lambda: count("/v1/agent/members") == 5, 60)

    ask("GET /v1/agent/self", fields=["Config"])
    service = {
        "Name": "web",
        "Port": 80,
        "Tags": ["v1"],
        "Meta": {"a": "b"},
        "Check": {"TTL": "1h"},
    }
    ask("PUT /v1/agent/service/register", service)
    ask("PUT /v1/agent/service/register", {"Port": 1}, label="invalid: ")
    ask("GET /v1/agent/health/service/name/web?format=text", label="critical: ")
    ask("PUT /v1/agent/check/pass/service:web?note=fine")
    eventually(lambda: count("/v1/health/service/web?passing") == 1, 60)
    for path in [
        "agent/services",
        "agent/service/web",
        "agent/service/absent",
        "agent/checks",
        "agent/health/service/id/web",
        "agent/members",
        "agent/members?wan=1",
        "health/service/web",
        "catalog/node/app-4",
        "status/peers",
    ]:
        ask("GET /v1/" + path)
    for path in [
        "check/pass/absent",
        "service/deregister/absent",
        "check/deregister/absent",
        "maintenance",
        "reload",
        "service/maintenance/web?enable=true&reason=why",
        "join/10.77.0.2",
        "join/10.77.0.2:9",
        "force-leave/absent",
    ]:
        ask("PUT /v1/agent/" + path)
    ask("GET /v1/agent/health/service/name/web?format=text", label="maintenance: ")
    ask("PUT /v1/agent/service/maintenance/web?enable=false")
    eventually(lambda: count("/v1/health/service/web?passing") == 1, 60)
    session = ask("PUT /v1/session/create", {"Name": "lock"}, host=b)["ID"]
    ask("GET /v1/session/info/" + session)

    ask("PUT /v1/kv/far?dc=dc2", 1)
    ask(
        "PUT /v1/catalog/register",
        {
            "Datacenter": "dc2",
            "Node": "far",
            "Address": "10.9.9.9",
            "Service": {"Service": "db", "Port": 5},
        },
    )
    ask("PUT /v1/txn?dc=dc2", [{"KV": {"Verb": "get", "Key": "far"}}])
    ask(
        "POST /v1/query",
        {"Name": "db", "Service": {"Service": "db", "Failover": {"Datacenters": ["dc2"]}}},
    )
    for path in [
        "catalog/datacenters",
        "kv/far",
        "kv/far?dc=dc2",
        "kv/far?dc=dc2&stale",
        "kv/far?dc=dc9",
        "health/service/db?dc=dc2",
        "status/leader?dc=dc2",
        "query/db/execute",
    ]:
        ask("GET /v1/" + path)
    for name in [
        "web.service",
        "v1.web.service.dc1",
        "app-4.node",
        "db.service",
        "db.service.dc2",
        "db.service.dc9",
        "db.query",
    ]:
        resolve(name + ".consul", "A"), resolve(name + ".consul", "SRV")

    for level in ["debug", "wrong"]:
        with (
            a.inside(),
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8500, timeout=10)) as link,
        ):
            link.request("GET", "/v1/agent/monitor?loglevel=" + level)
            response = link.getresponse()
            seen["monitor " + level] = str(
                (response.status, response.status == 200 or response.read())
            )
    eventually(tolerates_a_failure, 60)
    for path in [
        "raft/configuration",
        "autopilot/state",
        "autopilot/health",
        "autopilot/configuration",
    ]:
        ask("GET /v1/operator/" + path)
    for path in ["join/10.77.0.2", "join/10.77.0.4", "join/10.77.0.6?wan=1"]:
        ask("PUT /v1/agent/" + path, host=server, label="server: ")

    ask("PUT /v1/agent/leave", host=b)
    b.consul.wait(30)
    eventually(lambda: count("/v1/catalog/nodes") == 4, 60)
    ask("GET /v1/session/info/" + session, label="left: ")
    seen["left: members"] = str(
        sorted((one["Name"], one["Status"]) for one in a.must("GET /v1/agent/members"))
    )
    for query in ["", "?id=1&address=2", "?address=10.77.0.9:8300", "?id=absent"]:
        ask("DELETE /v1/operator/raft/peer" + query)
    leader, follower = sorted(
        lan.servers, key=lambda host: not a.must("GET /v1/status/leader").startswith(host.address)
    )[:2]
    kill(follower.consul)
    removal = leader.ask(
        f"DELETE /v1/operator/raft/peer?address={follower.address}:8300", at=leader.address
    )
    time.sleep(0.5)
    seen["remove-peer"] = str(
        (removal.status, removal.body, len(leader.must("GET /v1/status/peers", at=leader.address)))
    )
    return seen


def run(kind, program):
    lan = kind(os.path.abspath(program), hosts=3, settings={"datacenters": ["dc2=10.77.0.6"]})
    try:
        return observe(lan)
    finally:
        lan.end()


ours, theirs = map(run, [Ours, Theirs], sys.argv[1:])
different = [path for path in theirs | ours if ours.get(path) != theirs.get(path)]
unknown = [path for path in different if not any(re.search(pattern, path) for pattern in KNOWN)]
for path in unknown:
    print(f"{path}: Consul has {theirs.get(path)}, quorate has {ours.get(path)}")
print(
    f"{len(theirs)} values compared, {len(different) - len(unknown)} known differences, {len(unknown)} others"
)
sys.exit(bool(unknown))

#!/usr/bin/env python3
"""Tests agents' tokens and logins with JWTs, in network namespaces: logins.py QUORATE [CHECK...].
Requires root."""

import base64
import json
import os
import subprocess
import sys
import time

from checks import check, eventually, run_all
from lan import Lan

ROOT = "root-secret"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}}


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class World:
    """Three servers with ACLs, and an agent that has no token yet."""

    def __init__(self, quorate):
        self.lan = Lan(quorate, hosts=1, settings={"acl": ACL})
        self.app = self.lan.hosts[-1]
        self.lan.join(
            self.app, "-config-file", self.app.write("agent.json", {"acl": {"enabled": True}})
        )
        for key in ("issuer", "forger"):
            self.openssl("genpkey", "-quiet", "-algorithm", "RSA", "-out", key)

    def settle(self):
        eventually(lambda: self.app.ask("GET /v1/acl/tokens", token=ROOT).status == 200)
        return self

    def openssl(self, *words, data=b""):
        return subprocess.check_output(["openssl", *words], input=data, cwd=self.lan.dir)

    def jwt(self, key="issuer", algorithm="RS256", **claims):
        claims = {
            "iss": "idp",
            "aud": "consul",
            "iat": time.time(),
            "sub": "Web",
            "groups": ["apps"],
            **claims,
        }
        signed = ".".join(
            encode(json.dumps(part).encode()) for part in ({"alg": algorithm}, claims)
        )
        return (
            signed
            + "."
            + encode(self.openssl("dgst", "-sha256", "-sign", key, data=signed.encode()))
        )

    def token(self, name, rules):
        self.app.must("PUT /v1/acl/policy", {"Name": name, "Rules": rules}, ROOT)
        return self.app.must("PUT /v1/acl/token", {"Policies": [{"Name": name}]}, ROOT)["SecretID"]


@check
def agent_tokens(world):
    """An agent needs a token to appear. Its default token applies only to requests without one."""
    app = world.app
    own, reader = (
        world.token("own", 'node "app-4" { policy = "write" }'),
        world.token("reader", 'key "a" { policy = "read" }'),
    )
    assert app.must("GET /v1/catalog/node/app-4", token=ROOT) is None
    for token in ("", own):
        for request in ("token/default", "reload", "leave", "service/register"):
            assert (
                app.ask("PUT /v1/agent/" + request, {"Name": "web", "Token": ROOT}, token).status
                == 403
            ), request
    app.must("PUT /v1/agent/token/agent", {"Token": own}, ROOT)
    eventually(lambda: app.must("GET /v1/catalog/node/app-4", token=ROOT))
    assert app.must("GET /v1/agent/services", token=ROOT) == {}
    app.must("PUT /v1/kv/a", 1, ROOT)
    assert app.ask("GET /v1/kv/a").status == 403
    app.must("PUT /v1/agent/token/default", {"Token": reader}, ROOT)
    assert (app.ask("GET /v1/kv/a").status, app.ask("GET /v1/kv/a", token=own).status) == (200, 403)

    server = world.lan.servers[0]
    assert app.ask("GET /v1/kv/a", at=server.address).status == 403, (
        "the agent's token is not the server's"
    )
    app.must("PUT /v1/agent/token/default", {"Token": reader}, ROOT, at=server.address)
    app.must("GET /v1/kv/a", at=server.address)


@check
def login(world):
    """A valid JWT buys the rights of its binding rule. They end with a logout, or with the auth
    method."""
    app, key = world.app, world.openssl("pkey", "-in", "issuer", "-pubout").decode()
    config = {
        "JWTValidationPubKeys": [key],
        "BoundIssuer": "idp",
        "BoundAudiences": ["consul"],
        "ClaimMappings": {"sub": "name"},
        "ListClaimMappings": {"groups": "groups"},
    }
    app.must(
        "PUT /v1/acl/auth-method",
        {"Name": "idp", "Type": "jwt", "MaxTokenTTL": "5m", "Config": config},
        ROOT,
    )
    rule = {
        "AuthMethod": "idp",
        "Selector": "apps in list.groups",
        "BindType": "service",
        "BindName": "${value.name}",
    }
    app.must("PUT /v1/acl/binding-rule", rule, ROOT)

    def log_in(bearer):
        return app.ask("POST /v1/acl/login", {"AuthMethod": "idp", "BearerToken": bearer})

    def register(name, token):
        return app.ask("PUT /v1/agent/service/register", {"Name": name}, token["SecretID"]).status

    for wrong in [
        {"key": "forger"},
        {"algorithm": "none"},
        {"iss": "other"},
        {"aud": "other"},
        {"exp": time.time() - 600},
        {"nbf": time.time() + 600},
        {"groups": ["guests"]},
        {"sub": 'a" { policy = "write" } acl = "write'},
    ]:
        assert log_in(world.jwt(**wrong)).status in (403, 500), wrong
    first, second = log_in(world.jwt()).body, log_in(world.jwt()).body
    assert first["ServiceIdentities"] == [{"ServiceName": "web"}] and first["ExpirationTime"], first
    assert (register("web", first), register("db", first)) == (200, 403)
    assert app.ask("POST /v1/acl/logout", token=ROOT).status == 403
    app.must("POST /v1/acl/logout", token=first["SecretID"])
    assert (register("web", first), register("web", second)) == (403, 200)
    app.must("DELETE /v1/acl/auth-method/idp", token=ROOT)
    assert (register("web", second), app.must("GET /v1/acl/binding-rules", token=ROOT)) == (403, [])


if __name__ == "__main__":
    WORLD = World(os.path.abspath(sys.argv[1]))
    run_all("logins", WORLD.settle, sys.argv[2:], end=WORLD.lan.end)

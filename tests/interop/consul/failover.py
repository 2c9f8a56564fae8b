#!/usr/bin/env python3
"""Patroni and PostgreSQL behind client agents, while each server is dead for a minute: failover.py
QUORATE. Requires root.

Three application hosts run agents. Two of them run PostgreSQL, and the third inserts rows at the
address that DNS names as the primary. The test prints one line of JSON for each server."""

import glob
import json
import os
import shutil
import sys
import time

import dns.message
import dns.query
import psycopg
from checks import check, eventually, run_all
from lan import Lan, kill

DOWN = 60


def start_patroni(lan, host):
    home = os.path.join(host.dir, "postgres")
    os.mkdir(home)
    shutil.chown(home, "postgres")
    settings = {
        "scope": "db",
        "name": "db-" + host.address[-1],
        "consul": {"host": "127.0.0.1:8500", "register_service": True},
        "restapi": {"listen": host.address + ":8008", "connect_address": host.address + ":8008"},
        # Patroni's defaults.
        "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}},
        "postgresql": {
            "listen": host.address + ":5432",
            "connect_address": host.address + ":5432",
            "data_dir": home + "/data",
            "bin_dir": max(glob.glob("/usr/lib/postgresql/*/bin")),
            "pgpass": home + "/pgpass",
            "parameters": {"unix_socket_directories": home},
            "pg_hba": ["host all,replication all all trust"],
            "authentication": {
                "superuser": {"username": "postgres"},
                "replication": {"username": "replicator"},
            },
        },
    }
    # Root's packages may be out of reach for the user postgres, so it keeps the right to read them.
    as_postgres = [
        "setpriv",
        "--reuid=postgres",
        "--regid=postgres",
        "--clear-groups",
        "--inh-caps=+dac_read_search",
        "--ambient-caps=+dac_read_search",
    ]
    host.patroni = lan.start(
        host, *as_postgres, sys.executable, "-m", "patroni", host.write("patroni.yml", settings)
    )


def primary(client):
    with client.inside():
        response = dns.query.udp(
            dns.message.make_query("primary.db.service.consul", "A"),
            "127.0.0.1",
            port=8600,
            timeout=10,
        )
    return response.answer and response.answer[0][0].address


def roles(host):
    members = host.ask("GET /cluster", port=8008, at=host.address).body or {}
    return [
        (member["name"], member["state"], member.get("timeline"))
        for member in members.get("members", [])
    ]


@check
def no_failover(lan):
    first, second, client = lan.hosts[3:]
    for host in (first, second, client):
        lan.join(host)
    eventually(lambda: client.ask("GET /v1/catalog/node/app-4").body)
    start_patroni(lan, first)
    eventually(lambda: primary(client) == first.address, 120)
    start_patroni(lan, second)
    steady = [("db-4", "running", 1), ("db-5", "streaming", 1)]
    eventually(lambda: roles(first) == steady, 120)
    lock = client.must("GET /v1/kv/service/db/leader")
    with client.inside():
        database = psycopg.connect(host=first.address, user="postgres", autocommit=True)
    database.execute("create table beats (at float)")

    for server in lan.servers:
        was_leader = client.must("GET /v1/status/leader").startswith(server.address + ":")
        kill(server.consul)
        beats = [time.time()]
        while beats[-1] < beats[0] + DOWN:
            assert primary(client) == first.address
            # A demotion would close this connection.
            database.execute("insert into beats values (%s)", [beats[-1]])
            time.sleep(0.1)
            beats.append(time.time())
        lan.serve(server)
        eventually(
            lambda: server.ask("GET /v1/kv/service/db/leader", at=server.address).status == 200
        )
        assert client.must("GET /v1/kv/service/db/leader") == lock and roles(second) == steady
        gap = max(after - before for before, after in zip(beats, beats[1:]))
        print(
            json.dumps(
                {
                    "server": server.address,
                    "was_leader": was_leader,
                    "down_s": DOWN,
                    "inserts": len(beats) - 1,
                    "longest_gap_ms": round(gap * 1000),
                    "members": roles(first),
                }
            ),
            flush=True,
        )


def end(lan):
    for host in lan.hosts:
        if hasattr(host, "patroni"):
            host.patroni.terminate()  # It stops its PostgreSQL.
            host.patroni.wait()
    lan.end()


if __name__ == "__main__":
    if not glob.glob("/usr/lib/postgresql/*/bin/postgres"):
        sys.exit("failover: PostgreSQL is not installed; install the package postgresql")
    LAN = Lan(os.path.abspath(sys.argv[1]), hosts=3)
    run_all("failover", lambda: LAN, sys.argv[2:], end=lambda: end(LAN))

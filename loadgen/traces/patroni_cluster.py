"""Patroni with three PostgreSQL servers. The script changes the cluster's settings, and switches
the primary over."""

import json
import os

import packages
from harness import Product
from world import http, until

VERSION = "4.1.6"
# PostgreSQL refuses to run as root.
AS_USER = ["unshare", "--map-user=1000", "--map-group=1000"] if os.getuid() == 0 else []


def start_member(world, name, consul):
    requirements = [f"patroni[consul]=={VERSION}", "psycopg[binary]"]
    python = packages.python(f"patroni-consul-{VERSION}", *requirements)
    api, database = (f"127.0.0.1:{world.port()}" for _ in range(2))
    cluster = {"ttl": 20, "loop_wait": 3, "retry_timeout": 5, "synchronous_mode": True}
    user = {"username": "postgres"}
    settings = {
        "scope": "db",
        "name": name,
        "restapi": {"listen": api, "connect_address": api},
        "consul": {"host": consul},
        "bootstrap": {"dcs": cluster},
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "data_dir": str(world.directory / name),
            "bin_dir": str(packages.conda("postgresql-17", "postgresql=17")),
            "pgpass": str(world.directory / f"{name}.pgpass"),
            "parameters": {"unix_socket_directories": ""},
            "authentication": {"superuser": user, "replication": user},
        },
    }
    path = world.file(f"{name}.yml", json.dumps(settings))
    world.spawn(f"patroni-{name}", *AS_USER, python, "-m", "patroni", path)
    return f"http://{api}"


def start(world):
    addresses = enumerate(world.addresses("consul"))
    url = [start_member(world, f"pg-{number}", address) for number, address in addresses][0]

    def roles():
        members = json.loads(http(f"{url}/cluster"))["members"]
        return {member["role"]: member["name"] for member in members}

    def switch_over(_):
        until(lambda: {"leader", "sync_standby", "replica"} <= roles().keys())
        request = {"leader": roles()["leader"], "candidate": roles()["sync_standby"]}
        http(f"{url}/switchover", request)

    def configure(number):
        http(f"{url}/config", {"postgresql": {"parameters": {"work_mem": 4096 + number}}}, "PATCH")

    until(lambda: len(roles()) == 3)
    return Product(VERSION, {"switch over": (switch_over, 10), "configure": (configure, 2)}, dict)

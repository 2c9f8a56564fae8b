"""ClickHouse's own engine, embedded (chDB). One client inserts into a KeeperMap. Another creates
and drops replicated tables.

chDB has no port for other replicas, so a replicated table stays read-only, and no parts are
replicated."""

import re

import packages
from harness import Product
from world import HERE

VERSION = "26.12.0"


def start(world):
    python = packages.python(f"chdb-{VERSION}", f"chdb-core=={VERSION}")
    nodes = "".join(
        "<node><host>{}</host><port>{}</port></node>".format(*at.split(":"))
        for at in world.addresses("zk")
    )
    rest = "<keeper_map_path_prefix>/maps</keeper_map_path_prefix><logger><level>debug</level><log>engine.log</log></logger>"
    world.file("config.xml", f"<clickhouse><zookeeper>{nodes}</zookeeper>{rest}</clickhouse>")
    call = world.client([python], HERE / "clickhouse_work.py")

    def notes():
        log = world.log("engine")
        flags = sorted(set(re.findall(r"Keeper feature flag (\w+): enabled", log)))
        return {"sessions": log.count("Connected to ZooKeeper"), "feature_flags": flags}

    work = {
        "insert": (lambda number: call("insert", number), 0.02),
        "create and drop": (lambda number: call("table", number), 0.2),
    }
    return Product(VERSION, work, lambda _: {"insert": map(int, call("list").split())}, notes=notes)

"""Three bookies. One client creates, writes and closes ledgers, which are znodes. Another appends
to an open ledger."""

import json

import packages
from harness import Product
from world import until

VERSION = "4.17.2"


def start(world):
    jars = packages.maven(
        f"bookkeeper-{VERSION}", f"org.apache.bookkeeper:bookkeeper-server:{VERSION}"
    )
    java = [*world.compile(jars, "Operations.java", "BookKeeperWork.java"), "-Dlog4j2.level=INFO"]
    java += [
        f"--add-opens=java.base/{package}=ALL-UNNAMED"
        for package in ("java.io", "java.nio", "sun.nio.ch")
    ]
    uri = f"zk+hierarchical://{';'.join(world.addresses('zk'))}/ledgers"
    world.spawn("format", *java, "BookKeeperWork", "format", uri)
    assert world.processes.pop("format").wait() == 0, world.log("format")
    for name in ("bookie-0", "bookie-1", "bookie-2"):
        settings = [
            f"metadataServiceUri={uri}",
            f"bookiePort={world.port()}",
            "advertisedAddress=127.0.0.1",
        ]
        settings += [
            "allowLoopback=true",
            "listeningInterface=lo",
            f"journalDirectories={name}/journal",
        ]
        settings += [f"ledgerDirectories={name}/ledgers"]
        world.spawn(
            name,
            *java,
            "org.apache.bookkeeper.server.Main",
            "-c",
            world.file(f"{name}.conf", "\n".join(settings)),
        )
    until(lambda: world.count_in_logs("Started component bookie-server") == 3)
    call = world.client(java, "BookKeeperWork", uri)

    def found(_):
        return {"create ledger": json.loads(call("ledgers")), "append": json.loads(call("entries"))}

    def notes():
        return {"expired_sessions": world.count_in_logs("ZooKeeper server has expired")}

    work = {
        "create ledger": (lambda n: call("create", n), 0.02),
        "append": (lambda n: call("append", n), 0.02),
    }
    return Product(VERSION, work, found, "client", notes)

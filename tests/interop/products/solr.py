"""Two nodes of SolrCloud with a replica each. Clients create aliases, which are in a znode, index
documents, and search."""

import io
import json
import zipfile

import packages
from harness import Product
from world import http, until

VERSION = "9.9.0"
NODE = """<solr><solrcloud>
  <str name="zkHost">${zkHost}</str><str name="host">127.0.0.1</str><int name="hostPort">${hostPort}</int>
  <str name="hostContext">solr</str>
</solrcloud></solr>"""
CONFIGURATION = """<config>
  <luceneMatchVersion>9.12</luceneMatchVersion><schemaFactory class="ClassicIndexSchemaFactory"/>
  <updateHandler class="solr.DirectUpdateHandler2"><updateLog/></updateHandler>
  <requestHandler name="/select" class="solr.SearchHandler"/>
</config>"""
SCHEMA = """<schema name="test" version="1.7">
  <fieldType name="string" class="solr.StrField"/><fieldType name="long" class="solr.LongPointField"/>
  <field name="id" type="string"/><field name="_version_" type="long"/><uniqueKey>id</uniqueKey>
</schema>"""


def start(world):
    artifacts = [
        f"org.apache.solr:{name}:{VERSION}" for name in ("solr-core", "solr-test-framework")
    ]
    java = world.compile(packages.maven(f"solr-{VERSION}", *artifacts), "SolrNode.java")
    java += ["-DzkHost=" + ",".join(world.addresses("zk")), "-Dlog4j2.level=INFO"]
    ports = [world.port(), world.port()]

    def solr(path, body=None, node=0, **options):
        return json.loads(
            http(f"http://127.0.0.1:{ports[node]}/solr/{path}", body, timeout=70, **options)
        )

    def admin(action, node=0):
        return solr(f"admin/collections?action={action}", node=node)

    # The first node becomes the overseer, and receives all requests.
    for node, port in enumerate(ports):
        home = world.file(f"solr-{node}/solr.xml", NODE).parent
        world.spawn(
            f"solr-{node}",
            *java,
            f"-DhostPort={port}",
            f"-Dsolr.install.dir={home}",
            "SolrNode",
            home,
            port,
        )
        until(lambda: len(admin("CLUSTERSTATUS", node)["cluster"]["live_nodes"]) == node + 1)
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as files:
        files.writestr("solrconfig.xml", CONFIGURATION)
        files.writestr("schema.xml", SCHEMA)
    solr(
        "admin/configs?action=UPLOAD&name=test",
        archive.getvalue(),
        headers={"Content-Type": "application/octet-stream"},
    )
    admin("CREATE&name=test&numShards=1&replicationFactor=2&collection.configName=test")

    def documents(node):
        response = solr("test/select?q=*:*&fl=id&rows=100000&distrib=false", node=node)["response"]
        return {int(document["id"]) for document in response["docs"]}

    def found(_):
        solr("test/update?commit=true", [])
        aliases = [int(name.removeprefix("alias-")) for name in admin("LISTALIASES", 1)["aliases"]]
        return {"index": documents(0) & documents(1), "create alias": aliases}

    def notes():
        replicas = admin("CLUSTERSTATUS")["cluster"]["collections"]["test"]["shards"]["shard1"][
            "replicas"
        ]
        return {
            "replicas": [replica["state"] for replica in replicas.values()],
            "overseer_elections": world.count_in_logs(r"Overseer \(id=.*\) starting"),
            "expired_sessions": world.count_in_logs("previous ZooKeeper session was expired"),
        }

    work = {
        "create alias": (lambda n: admin(f"CREATEALIAS&name=alias-{n}&collections=test"), 0.1),
        "index": (lambda n: solr("test/update", [{"id": str(n)}]), 0.05),
        "search": (lambda _: solr("test/select?q=*:*"), 0.05),
    }
    return Product(VERSION, work, found, "solr-0", notes)

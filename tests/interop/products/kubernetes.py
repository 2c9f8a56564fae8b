"""kube-apiserver stores its objects in quorate. A client creates ConfigMaps, and watches them in
one request."""

import json
import re
import ssl
import subprocess
import threading
import urllib.request

import packages
from harness import Product
from world import http, until

COMPONENTS = ["kube-scheduler", "kube-controller-manager"]
HEADERS = {"Authorization": "Bearer secret"}
CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CONTEXT.check_hostname, CONTEXT.verify_mode = False, ssl.CERT_NONE


def program(name):
    programs = packages.conda("kubernetes-1.34", "kubernetes-server=1.34", "kubernetes-client=1.34")
    return programs / name


def version():
    return subprocess.check_output([program("kube-apiserver"), "--version"], text=True).split()[-1]


def start_apiserver(world):
    """Returns the URL of the server, and a function that sends a request to it."""
    port, key = world.port(), world.directory / "accounts.key"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    world.spawn(
        "apiserver",
        program("kube-apiserver"),
        "--etcd-servers=" + ",".join(f"http://{address}" for address in world.addresses("etcd")),
        "--bind-address=127.0.0.1",
        f"--secure-port={port}",
        "--cert-dir=certificates",
        "--advertise-address=192.0.2.1",
        "--endpoint-reconciler-type=none",
        "--service-cluster-ip-range=10.96.0.0/24",
        "--service-account-issuer=test",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        f"--token-auth-file={world.file('tokens', 'secret,admin,1,system:masters')}",
    )
    base = f"https://127.0.0.1:{port}"

    def api(path, body=None):
        return http(base + path, body, headers=HEADERS, context=CONTEXT, timeout=70)

    until(lambda: api("/readyz") and api("/api/v1/namespaces/default"))
    return base, api


def start_components(world, url):
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "clusters": [{"name": "test", "cluster": {"server": url, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "admin", "user": {"token": "secret"}}],
    }
    path = world.file("kubeconfig", json.dumps(config))
    for name in COMPONENTS:
        world.spawn(name, program(name), f"--kubeconfig={path}", "--secure-port=0")


def start(world):
    base, api = start_apiserver(world)
    maps = "/api/v1/namespaces/default/configmaps"
    stream = urllib.request.urlopen(
        urllib.request.Request(f"{base}{maps}?watch=1", headers=HEADERS), context=CONTEXT
    )
    events = []
    watcher = threading.Thread(
        target=lambda: events.extend(json.loads(line) for line in stream), daemon=True
    )
    watcher.start()

    def create(number):
        api(maps, {"metadata": {"name": str(number)}, "data": {"key": "value"}})

    def watched():
        return [
            int(event["object"]["metadata"]["name"])
            for event in list(events)
            if event["type"] == "ADDED"
        ]

    def found(acknowledged):
        until(lambda: max(acknowledged["create"]) in watched() or not watcher.is_alive(), 10)
        listed = {int(item["metadata"]["name"]) for item in json.loads(api(maps))["items"]}
        return {"create": listed & set(watched()) if watcher.is_alive() else listed}

    def cache_loads():
        return sum(
            map(
                int,
                re.findall(
                    r"(?m)^apiserver_watch_cache_initializations_total\S* (\d+)", api("/metrics")
                ),
            )
        )

    def notes():
        return {
            "watch_is_open": watcher.is_alive(),
            "events_in_order_and_once": watched() == sorted(set(watched())),
            "no_leader_errors": world.count_in_logs("watch chan error: etcdserver: no leader"),
            "cache_loads": {"at_start": loads_at_start, "later": cache_loads() - loads_at_start},
        }

    loads_at_start = cache_loads()
    return Product(version(), {"create": (create, 0.02)}, found, notes=notes)

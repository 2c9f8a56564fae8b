"""Three real servers, and a recording proxy in front of each."""

import collections
import json
import os
import re
import signal
import socket
from pathlib import Path

from world import OFFSET, World, http, until

PROTOCOLS = {"zookeeper": "zk", "etcd": "etcd", "consul": "consul"}

# The lines of each system's metrics that are summed for a counter.
COUNTERS = {
    "zk": {
        "requests": r"zk_packets_received",
        "events": r"zk_sum_node_(?:created|deleted|changed|children)_watch_count",
    },
    "etcd": {
        "requests": r"grpc_server_msg_received_total\{.*\}",
        "events": r"etcd_debugging_mvcc_events_total",
    },
    # Consul counts no events. Each blocking query that ends is followed by a new query.
    "consul": {
        "requests": r"consul_api_http_count\{(?!.*agent_metrics).*\}",
        "queries": r"consul_rpc_query",
    },
}


def four_letters(address, word):
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), timeout=10) as connection:
        connection.sendall(word)
        return connection.makefile().read()


def cpu_ms(pid):
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return 1000 * sum(map(int, ticks)) // os.sysconf("SC_CLK_TCK")


class Servers(World):
    """The products get the proxy's addresses while it runs."""

    def __init__(self, loadgen, system, directory):
        super().__init__(None, directory)
        self.loadgen, self.system, self.protocol = loadgen, system, PROTOCOLS[system]
        self.cluster_file, self.proxy_addresses = directory / "cluster.json", None

    def start(self):
        flags = '-hcl=telemetry{prometheus_retention_time="1h",disable_hostname=true}'
        environment = ["env", f"SERVER_FLAGS={flags if self.system == 'consul' else ''}"]
        command = ["start", self.system, "--cluster", self.cluster_file, "--first-port", OFFSET]
        self.spawn("servers", *environment, self.loadgen, *command)
        until(self.cluster_file.exists)

    def stop(self):
        for name in reversed(list(self.processes)):
            self.end(name)

    def end(self, name):
        """Patroni and loadgen stop their own children."""
        process = self.processes.pop(name)
        is_parent = name in ("servers", "proxy") or name.startswith("patroni")
        process.send_signal(signal.SIGTERM if is_parent else signal.SIGKILL)
        return process.wait()

    def nodes(self):
        return json.loads(self.cluster_file.read_text())["nodes"]

    def addresses(self, door):
        return self.proxy_addresses or super().addresses(door)

    def consul_address(self):
        return self.addresses("consul")[0]

    def start_proxy(self, trace):
        """All names are made up, so the trace keeps them."""
        addresses = [f"127.0.0.1:{self.port()}" for _ in self.nodes()]
        command = ["record", trace, "--keep-names", "--target", self.protocol]
        command += ["--servers", ",".join(self.addresses(self.protocol))]
        self.spawn("proxy", self.loadgen, *command, "--listen", ",".join(addresses))
        until(lambda: "listening on" in self.log("proxy"), 30, 0.01)
        self.proxy_addresses = addresses

    def stop_proxy(self):
        if self.end("proxy") != 0:
            raise RuntimeError(self.log("proxy"))

    def metrics(self, address):
        if self.protocol == "zk":
            return four_letters(address, b"mntr")
        path = "/metrics" if self.protocol == "etcd" else "/v1/agent/metrics?format=prometheus"
        return http(f"http://{address}{path}")

    def counters(self):
        totals = collections.Counter()
        for node in self.nodes():
            totals["cpu_ms"] += cpu_ms(node["pid"])
            text = self.metrics(node[self.protocol])
            for name, pattern in COUNTERS[self.protocol].items():
                numbers = re.findall(rf"(?m)^{pattern}\s(\S+)$", text)
                totals[name] += round(sum(map(float, numbers)))
        return totals

"""Three members, each in its own network namespace, and their faults."""

import contextlib
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
import time
import urllib.request

PORTS = {"peer": 7400, "native": 7411, "zk": 2181, "etcd": 2379, "consul": 8500}
CLIENT_HOST = "10.0.0.254"
# No host has this hardware address, so packets to it vanish without an error.
NOWHERE = "02:00:00:00:00:99"
IS_ISOLATED = "QUORATE_LOCKS_ISOLATED"


def is_isolated():
    return IS_ISOLATED in os.environ


def isolate():
    """Runs this program again in new namespaces. Its processes and networks then disappear with
    it."""
    if not is_isolated():
        unshare = ["unshare", "--fork", "--kill-child", "--pid", "--mount-proc", "--mount", "--net"]
        command = ["setpriv", "--pdeathsig", "KILL", *unshare, sys.executable, *sys.argv]
        sys.exit(subprocess.run(command, env=os.environ | {IS_ISOLATED: "1"}).returncode)

    os.makedirs("/run/netns", exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", "/run/netns"], check=True)
    ip("link set lo up")
    # Otherwise the address changes with the ports.
    ip("link add lan address 02:00:00:00:00:01 type bridge")
    ip(f"addr add {CLIENT_HOST}/24 dev lan")
    ip("link set lan up")


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


class Member:
    def __init__(self, number, quorate, folder):
        self.number = number
        self.quorate = quorate
        self.host = f"10.0.0.{number}"
        self.namespace = f"member-{number}"
        self.config = folder / f"{self.namespace}.toml"
        self.log = folder / f"{self.namespace}.log"
        self.process = None

        ip(f"netns add {self.namespace}")
        ip(f"link add {self.namespace} type veth peer name eth0 netns {self.namespace}")
        ip(f"link set {self.namespace} master lan up")
        ip(f"-n {self.namespace} addr add {self.host}/24 dev eth0")
        ip(f"-n {self.namespace} link set eth0 up")
        ip(f"-n {self.namespace} link set lo up")

    def address(self, listener):
        return f"{self.host}:{PORTS[listener]}"

    def format(self, common_settings):
        settings = {"node": self.number, "data": str(self.config.with_suffix(""))} | common_settings
        settings |= {listener: self.address(listener) for listener in PORTS}
        self.config.write_text(
            "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        )
        subprocess.run(
            [self.quorate, "format", "--config", self.config], check=True, stdout=subprocess.DEVNULL
        )

    def start(self):
        command = [
            "ip",
            "netns",
            "exec",
            self.namespace,
            self.quorate,
            "serve",
            "--config",
            self.config,
        ]
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def check_running(self):
        if self.process.poll() is not None:
            raise RuntimeError(
                f"member {self.number} has exited with status {self.process.returncode}; see {self.log}"
            )

    def await_listening(self):
        for _ in range(600):
            self.check_running()
            with (
                contextlib.suppress(OSError),
                socket.create_connection((self.host, PORTS["etcd"]), timeout=1),
            ):
                return
            time.sleep(0.1)
        raise RuntimeError(f"member {self.number} does not listen; see {self.log}")

    def request(self, listener, path, body=None):
        """Sends an HTTP request, and returns the JSON of the response."""
        data = None if body is None else json.dumps(body).encode()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address(listener)}{path}", data, timeout=1) as response:
            return json.load(response)

    def is_leader(self):
        with contextlib.suppress(OSError):
            status = self.request("etcd", "/v3/maintenance/status", {})
            return status.get("leader") == status["header"]["member_id"]
        return False


class Cluster:
    def __init__(self, quorate, folder):
        self.members = [Member(number, quorate, folder) for number in (1, 2, 3)]
        secret = folder / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        settings = {
            "cluster": secrets.token_hex(16),
            "members": [f"{member.number}={member.address('peer')}" for member in self.members],
            "peer-secret": str(secret),
            "plaintext": True,
            "cores": 1,
            "pin": "no",
            "disk": "1G",
        }

        for member in self.members:
            member.format(settings)
            member.start()
        self.leader()

    def addresses(self, listener):
        return [member.address(listener) for member in self.members]

    def leader(self):
        for _ in range(300):
            for member in self.members:
                member.check_running()
                if member.is_leader():
                    return member
            time.sleep(0.2)
        raise RuntimeError("the cluster has had no leader for a minute")

    @contextlib.contextmanager
    def kill(self, targets):
        for member in targets:
            member.process.kill()
            member.process.wait()
        yield
        for member in targets:
            member.start()
        for member in targets:
            member.await_listening()

    @contextlib.contextmanager
    def pause(self, targets):
        for member in targets:
            member.process.send_signal(signal.SIGSTOP)
        yield
        for member in targets:
            member.process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def partition(self, targets):
        """Cuts the targets off from the other members. Clients still reach them."""
        others = [member for member in self.members if member not in targets]
        with (
            drop_packets(targets, [member.host for member in others]),
            drop_packets(others, [member.host for member in targets]),
        ):
            yield

    @contextlib.contextmanager
    def unplug(self, targets):
        """Cuts the targets off from the other members and from the clients."""
        for member in targets:
            ip(f"link set {member.namespace} nomaster")
        yield
        for member in targets:
            ip(f"link set {member.namespace} master lan")


@contextlib.contextmanager
def drop_packets(senders, hosts):
    pairs = [(member.namespace, host) for member in senders for host in hosts]
    for namespace, host in pairs:
        ip(f"-n {namespace} neigh replace {host} lladdr {NOWHERE} nud permanent dev eth0")
    yield
    for namespace, host in pairs:
        ip(f"-n {namespace} neigh del {host} dev eth0")

"""A release of the chart in a namespace of its own, and a client that writes to it."""

import json
import pathlib
import re
import subprocess
import sys
import threading
import urllib.request

import hosts

CHART = pathlib.Path(__file__).resolve().parents[4] / "examples/chart"


def attempt(*argv, given=None):
    return subprocess.run(
        list(map(str, argv)),
        input=given,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def must(*argv, given=None):
    done = attempt(*argv, given=given)
    assert done.returncode == 0, f"{' '.join(map(str, argv))} failed:\n{done.stdout}"
    return done.stdout


class Release:
    def __init__(self, kubelet, quorate, name, fullname):
        self.kubelet, self.quorate, self.name, self.fullname = kubelet, quorate, name, fullname
        must("kubectl", "create", "namespace", name)
        must("kubectl", "label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        hosts.until(lambda: kubelet.api.call("GET", f"namespaces/{name}/serviceaccounts/default"))

    def kubectl(self, *argv):
        return must("kubectl", "--namespace", self.name, *argv)

    def helm(self, verb, *argv, run=must):
        return run("helm", verb, self.name, *argv, "--namespace", self.name, "--timeout", "90s")

    def install(self, values):
        never = "disasterRecovery.cronjob.schedule=0 0 29 2 *"
        self.helm("install", CHART, "--set", f"minReadySeconds=1,{never},{values}", "--wait")

    def upgrade(self, values, run=must):
        return self.helm("upgrade", CHART, "--reuse-values", "--set", values, "--wait", run=run)

    def back_up(self):
        """Runs the cron job once. Returns the name of the backup, which is in the job's log."""
        self.kubectl("create", "job", "backup", "--from", f"cronjob/{self.fullname}-snapshotter")
        self.kubectl("wait", "--for", "condition=complete", "job/backup", "--timeout", "60s")
        job = self.kubelet.pod(
            self.kubectl(
                "get", "pod", "-l", "job-name=backup", "-o", "jsonpath={.items[0].metadata.name}"
            )
        )
        return re.search(r"/snapshots/(\S+\.snapshot)", job.log())[1]

    def pod(self, ordinal):
        return self.kubelet.pod(f"{self.fullname}-{ordinal}")

    def pods(self):
        return [pod for pod in map(self.pod, range(9)) if pod]

    def await_log(self, ordinal, text):
        hosts.until(
            lambda: (pod := self.pod(ordinal)) and text in pod.log(),
            lambda: f"pod {ordinal} never logged {text!r}",
        )

    def lose_volumes(self, *ordinals):
        """Deletes the claims and kills the pods. Waits until their successors exist."""
        old = [self.pod(ordinal) for ordinal in ordinals]
        self.kubectl("delete", "pvc", "--wait=false", *(f"data-{pod.name}" for pod in old))
        self.kubelet.held |= {pod.name for pod in old}
        self.kubectl("delete", "pod", "--force", *(pod.name for pod in old))
        # A successor that was created while the old claim still existed must go too, before the
        # claim can.
        for pod in old:

            def is_replaced():
                claim = self.kubelet.api.call(
                    "GET", f"{pod.space}/persistentvolumeclaims/data-{pod.name}"
                )
                return claim and claim["metadata"]["uid"] != pod.volumes["data"].name

            hosts.until(is_replaced, lambda: f"{pod.name} got no new claim")
        self.kubelet.held -= {pod.name for pod in old}
        hosts.until(lambda: all(self.pod(ordinal) not in [None, *old] for ordinal in ordinals))

    # The next methods work without TLS only.

    def status(self, ordinal):
        return json.load(
            urllib.request.urlopen(f"http://{self.pod(ordinal).address}:7470/status", timeout=5)
        )

    def voters(self):
        """The incarnation of each voter."""
        return {
            one["id"]: one["incarnation"]
            for one in self.status(0)["members"]
            if one["role"] == "voter"
        }

    def servers(self):
        return ",".join(f"{pod.address}:7411" for pod in self.pods() if pod.is_ready)

    def lead(self, ordinal):
        must(
            self.quorate,
            "transfer",
            ordinal + 1,
            "--admin",
            ",".join(f"{pod.address}:7470" for pod in self.pods()),
        )

    def keys(self, ordinal):
        return set(
            must(self.quorate, "ls", "key", "--server", f"{self.pod(ordinal).address}:7411").split()
        )

    def show_logs(self):
        for pod in [*self.kubelet.ended.values(), *self.kubelet.pods.values()][-6:]:
            print(f"--- {pod.name}\n{pod.log()[-1500:]}", file=sys.stderr)


class Writer(threading.Thread):
    """Writes new keys until `check`, which finds every acknowledged key on every member."""

    def __init__(self, release):
        super().__init__(daemon=True)
        self.release, self.acknowledged, self.done = release, set(), threading.Event()
        self.start()

    def run(self):
        while not self.done.wait(0.2):
            key = f"key{len(self.acknowledged)}"
            if (
                attempt(
                    self.release.quorate, "put", key, "value", "--server", self.release.servers()
                ).returncode
                == 0
            ):
                self.acknowledged.add(key)

    def check(self):
        self.done.set()
        self.join()
        assert self.acknowledged, "no write was acknowledged"
        for ordinal in range(len(self.release.pods())):
            assert self.acknowledged <= self.release.keys(ordinal), (
                f"pod {ordinal} lacks acknowledged keys"
            )

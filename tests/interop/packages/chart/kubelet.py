"""Stands in for the scheduler, the kubelet, the container runtime, the volume driver and the
cluster's DNS.

It runs every pod that the API server has. A pod gets its own network with a new address, the
image's read-only root, and the volumes, variables, command and user of its specification. Only the
readiness probe runs. Nothing enforces network policies, limits or seccomp profiles."""

import base64
import contextlib
import itertools
import json
import os
import pathlib
import signal
import ssl
import subprocess
import tarfile
import threading
import time
import traceback
import urllib.request

import control
import hosts

IMAGE, NAMES = pathlib.Path("/mnt/image"), pathlib.Path("/mnt/hosts")

ENTER = r"""
set -e
mkdir -p "$WORK/upper" "$WORK/work" "$WORK/root"; root=$WORK/root
mount -t overlay overlay -o "lowerdir=/mnt/image,upperdir=$WORK/upper,workdir=$WORK/work" "$root"
while read -r from to mode; do mkdir -p "$root$to"; mount --bind -o "$mode" "$from" "$root$to"; done <<<"$MOUNTS"
mkdir -p "$root/proc" "$root/dev"; mount -t proc proc "$root/proc"
for device in null zero random urandom; do touch "$root/dev/$device"; mount --bind "/dev/$device" "$root/dev/$device"; done
touch "$root/etc/hosts"; mount --bind /mnt/hosts "$root/etc/hosts"
mount -o remount,ro "$root"
mapfile -t variables <<<"$VARIABLES"
exec env -i PATH=/usr/bin "${variables[@]}" setpriv --no-new-privs /usr/sbin/chroot --userspec="$USER_GROUP" "$root" "$@"
"""


def unpack(file):
    with tarfile.open(file) as image:
        (manifest,) = json.load(image.extractfile("manifest.json"))
        for layer in manifest["Layers"]:
            with tarfile.open(fileobj=image.extractfile(layer)) as content:
                content.extractall(IMAGE, filter="fully_trusted")


def network(address):
    """Starts a process that holds a new network namespace with this address."""
    pause = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
    hosts.until(
        lambda: os.stat(f"/proc/{pause.pid}/ns/net").st_ino != os.stat("/proc/self/ns/net").st_ino
    )
    hosts.wire(pause.pid, address)
    return pause


class Pod:
    numbers = itertools.count(1)

    def __init__(self, api, seen):
        self.api, self.meta, self.spec = api, seen["metadata"], seen["spec"]
        self.name, self.space = self.meta["name"], f"namespaces/{self.meta['namespace']}"
        self.path = f"{self.space}/pods/{self.name}"
        (self.container,) = self.spec["containers"]
        self.work = pathlib.Path("/mnt/pods", self.meta["uid"])
        self.work.mkdir(parents=True)
        (self.work / "log").touch()
        self.address = f"10.0.0.{next(Pod.numbers)}"
        self.pause = network(self.address)
        self.volumes, self.process, self.reported, self.deadline, self.is_ready = (
            {},
            None,
            None,
            None,
            False,
        )
        api.call(
            "POST",
            f"{self.path}/binding",
            {"metadata": {"name": self.name}, "target": {"name": "host"}},
        )

    def log(self):
        return (self.work / "log").read_text()

    def secret(self, name):
        return {
            key: base64.b64decode(value).decode()
            for key, value in self.api.call("GET", f"{self.space}/secrets/{name}")["data"].items()
        }

    def files(self, volume):
        if "configMap" in volume:
            return self.api.call("GET", f"{self.space}/configmaps/{volume['configMap']['name']}")[
                "data"
            ]
        if "secret" in volume:
            data = self.secret(volume["secret"]["secretName"])
            return {
                item["path"]: data[item["key"]] for item in volume["secret"].get("items", [])
            } or data
        assert "projected" in volume, volume
        token = self.api.call(
            "POST",
            f"{self.space}/serviceaccounts/{self.spec['serviceAccountName']}/token",
            {"spec": {}},
        )
        return {
            "token": token["status"]["token"],
            "ca.crt": control.AUTHORITY.read_text(),
            "namespace": self.meta["namespace"],
        }

    def mount(self, volume):
        """Fills the volume's folder. A claim has one folder, which is empty at first."""
        if "persistentVolumeClaim" in volume:
            claim = self.api.call(
                "GET",
                f"{self.space}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}",
            )
            folder, files = pathlib.Path("/mnt/claims", claim["metadata"]["uid"]), {}
        else:
            folder, files = self.work / "volumes" / volume["name"], self.files(volume)
        folder.mkdir(parents=True, exist_ok=True)
        group = self.spec["securityContext"]["fsGroup"]
        os.chown(folder, 0, group)
        folder.chmod(0o2775)
        for name, content in files.items():
            part = folder / ".part"
            part.write_text(content)
            os.chown(part, 0, group)
            part.chmod(volume.get("secret", {}).get("defaultMode", 0o644))
            part.rename(folder / name)
        self.volumes[volume["name"]] = folder

    def variable(self, variable):
        source = variable.get("valueFrom", {})
        if "secretKeyRef" in source:
            return self.secret(source["secretKeyRef"]["name"])[source["secretKeyRef"]["key"]]
        return (
            self.meta[source["fieldRef"]["fieldPath"].removeprefix("metadata.")]
            if source
            else variable["value"]
        )

    def start(self):
        for volume in self.spec["volumes"]:
            self.mount(volume)
        variables = {one["name"]: self.variable(one) for one in self.container["env"]}
        variables |= {
            "KUBERNETES_SERVICE_HOST": control.ADDRESS,
            "KUBERNETES_SERVICE_PORT": control.PORT,
        }
        user = self.container["securityContext"]
        settings = {
            "WORK": str(self.work),
            "USER_GROUP": f"{user['runAsUser']}:{user['runAsGroup']}",
            "VARIABLES": "\n".join(f"{name}={value}" for name, value in variables.items()),
            "MOUNTS": "\n".join(
                f"{self.volumes[one['name']]} {one['mountPath']} {'ro' if one.get('readOnly') else 'rw'}"
                for one in self.container["volumeMounts"]
            ),
        }
        enter = [
            "nsenter",
            "-t",
            str(self.pause.pid),
            "--net",
            "unshare",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "bash",
            "-c",
            ENTER,
            "pod",
            *self.container["command"],
        ]
        with open(self.work / "log", "a") as log:
            self.process = subprocess.Popen(
                enter, env=os.environ | settings, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.started = time.monotonic()

    def signal(self, number):
        """Signals the container's process 1."""
        with contextlib.suppress(OSError, ValueError):
            os.kill(
                int(
                    pathlib.Path(
                        f"/proc/{self.process.pid}/task/{self.process.pid}/children"
                    ).read_text()
                ),
                number,
            )

    def port(self, name):
        return next(
            port["containerPort"] for port in self.container["ports"] if port["name"] == name
        )

    def probe(self):
        if "readinessProbe" not in self.container:
            return True
        get = self.container["readinessProbe"]["httpGet"]
        url = f"{get['scheme'].lower()}://{self.address}:{self.port(get['port'])}{get['path']}"
        try:
            return (
                urllib.request.urlopen(
                    url, timeout=2, context=ssl._create_unverified_context()
                ).status
                == 200
            )
        except OSError:
            return False

    def tend(self):
        """Starts the container, or starts it again, and reports its state."""
        restarts = self.spec["restartPolicy"] == "Always"
        if (
            not self.process
            or restarts
            and self.process.poll() is not None
            and time.monotonic() > self.started + 2
        ):
            self.start()
        code = self.process.poll()
        self.is_ready = code is None and self.probe()
        phase = "Running" if restarts or code is None else "Failed" if code else "Succeeded"
        if (phase, self.is_ready) != self.reported:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
            self.api.call(
                "PATCH", f"{self.path}/status", {"status": {"phase": phase, "conditions": [ready]}}
            )
            self.reported = phase, self.is_ready

    def stop(self, grace):
        """Sends TERM, and KILL after the grace period. Returns whether the pod has ended."""
        self.is_ready = False
        if self.process and self.process.poll() is None:
            if not self.deadline:
                self.deadline = time.monotonic() + grace
                self.signal(signal.SIGTERM if grace else signal.SIGKILL)
            elif time.monotonic() > self.deadline:
                self.signal(signal.SIGKILL)
            return False
        self.pause.kill()
        self.api.call(
            "DELETE",
            self.path,
            {"gracePeriodSeconds": 0, "preconditions": {"uid": self.meta["uid"]}},
        )
        return True


class Kubelet:
    def __init__(self, api):
        self.api, self.pods, self.ended = api, {}, {}
        # The test puts the names of pods here that must not start yet, as if their host were down.
        self.held = set()
        NAMES.touch()
        threading.Thread(target=self.run, daemon=True).start()

    def run(self):
        try:
            while True:
                self.turn()
                time.sleep(0.25)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    def turn(self):
        for claim in self.api.call("GET", "persistentvolumeclaims")["items"]:
            if claim["status"]["phase"] == "Pending":
                path = "namespaces/{namespace}/persistentvolumeclaims/{name}/status".format(
                    **claim["metadata"]
                )
                self.api.call("PATCH", path, {"status": {"phase": "Bound"}})
        seen = {pod["metadata"]["uid"]: pod for pod in self.api.call("GET", "pods")["items"]}
        for uid, pod in seen.items():
            if (
                uid not in self.pods
                and uid not in self.ended
                and pod["metadata"]["name"] not in self.held
            ):
                self.pods[uid] = Pod(self.api, pod)
        self.publish_names()
        for uid, pod in list(self.pods.items()):
            grace = seen[uid]["metadata"].get("deletionGracePeriodSeconds") if uid in seen else 0
            if grace is None:
                pod.tend()
            elif pod.stop(grace):
                self.ended[uid] = self.pods.pop(uid)

    def publish_names(self):
        """A headless service names each of its pods. Another service is the first of its ready
        pods."""
        lines = ["127.0.0.1 localhost"]
        for service in self.api.call("GET", "services")["items"]:
            meta, spec = service["metadata"], service["spec"]
            name = f"{meta['name']}.{meta['namespace']}.svc.cluster.local"
            pods = [
                pod
                for pod in self.pods.values()
                if "selector" in spec
                and pod.meta["namespace"] == meta["namespace"]
                and spec["selector"].items() <= pod.meta["labels"].items()
                and (pod.is_ready or spec.get("publishNotReadyAddresses"))
            ]
            if spec["clusterIP"] == "None":
                lines += [
                    f"{pod.address} {pod.spec['hostname']}.{name}"
                    for pod in pods
                    if pod.spec["subdomain"] == meta["name"]
                ]
            else:
                lines += [f"{pod.address} {name}" for pod in pods[:1]]
        # The pods have mounted this file, so it must change in place.
        with open(NAMES, "r+") as file:
            file.write("\n".join(lines).ljust(4095, "\n") + "\n")

    def pod(self, name):
        return next((pod for pod in list(self.pods.values()) if pod.name == name), None)

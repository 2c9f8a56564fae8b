"""A real Kubernetes node in this test's namespaces: containerd, runc, the kubelet, the scheduler
and kube-proxy.

Two parts are simpler than in production. dnsmasq serves the names of services, and the volumes are
local folders."""

import hashlib
import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import threading
import time

import control
import hosts
from release import attempt, must

WORK = pathlib.Path("/mnt/node")
# The kubelet would set these for the whole machine, so it sees copies.
SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
CONTAINERD = f"""version = 2
root = "{WORK}/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:local"
restrict_oom_score_adj = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{WORK}/cni" }}
"""
NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "pods",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "subnet": "10.1.0.0/16"},
        }
    ],
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "failSwapOn": False,
    "resolvConf": "",
    "clusterDNS": [control.ADDRESS],
    "clusterDomain": "cluster.local",
    "syncFrequency": "5s",
    "oomScoreAdj": 0,
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "evictionHard": {"nodefs.available": "100Mi"},
    "imageGCHighThresholdPercent": 100,
    "makeIPTablesUtilChains": False,
}


def cgroup_mounts():
    return [
        (path, kind, options)
        for _, path, kind, options, *_ in map(str.split, open("/proc/mounts"))
        if kind.startswith("cgroup")
    ]


def isolate():
    """Runs this program again in namespaces of its own. Its cgroups lie below the caller's, whose
    limits thus still apply."""
    if work := os.environ.get("QUORATE_NODE_DIR"):
        return enter(work)
    own = [line.strip().split(":", 2)[1:] for line in open("/proc/self/cgroup")]
    groups = []
    try:
        for path, kind, options in cgroup_mounts():
            names = options.split(",") if kind == "cgroup" else [""]
            parent = pathlib.Path(
                path + next(group for name, group in own if name.split(",")[0] in names)
            )
            groups.append(pathlib.Path(tempfile.mkdtemp(prefix="quorate-node-", dir=parent)))
            for file in ["cpuset.cpus", "cpuset.mems"] * ("cpuset" in names):
                (groups[-1] / file).write_text((parent / file).read_text())
        with tempfile.TemporaryDirectory() as work:
            inner = "timeout -s KILL 1500 unshare --fork --kill-child --pid --mount-proc --net --uts --ipc --cgroup tini --".split()
            done = subprocess.run(
                [*inner, sys.executable, *sys.argv],
                env=os.environ | {"QUORATE_NODE_DIR": work},
                preexec_fn=lambda: [(group / "cgroup.procs").write_text("0") for group in groups],
            )
    finally:
        for group in groups:
            hosts.clear(group)
    sys.exit(done.returncode)


def enter(work):
    for path, kind, options in cgroup_mounts():
        hosts.command(f"umount {path}; mount -t {kind} -o {options} none {path}")
    hosts.command(f"""for folder in /mnt /run /var/log /var/lib; do mount -t tmpfs none $folder; done
        mkdir {WORK}; mount --bind {work} {WORK}; mount --make-rshared /
        hostname node; ip link set lo up; ip link add node type bridge; ip address add {control.ADDRESS}/24 dev node
        ip link set node up; ip route add default dev node
        printf '127.0.0.1 localhost\\n{control.ADDRESS} node\\n' >/mnt/hosts; mount --bind /mnt/hosts /etc/hosts""")
    for name, value in SYSCTLS.items():
        hosts.command(
            f"copy=$(mktemp -p /mnt); echo {value} >$copy; mount --bind $copy /proc/sys/{name}"
        )


def write(name, content):
    (WORK / name).parent.mkdir(parents=True, exist_ok=True)
    (WORK / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return WORK / name


def pause_image():
    """Builds the image whose only process holds a pod's namespaces."""
    write("pause/pause.c", "#include <unistd.h>\nint main(void) { for (;;) pause(); }")
    hosts.command(f"cd {WORK}/pause; cc -static -o pause pause.c; tar cf layer.tar pause")
    digest = hashlib.sha256((WORK / "pause/layer.tar").read_bytes()).hexdigest()
    write(
        "pause/config.json",
        {
            "architecture": must("dpkg", "--print-architecture").strip(),
            "os": "linux",
            "config": {"Entrypoint": ["/pause"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        },
    )
    write(
        "pause/manifest.json",
        [{"Config": "config.json", "RepoTags": ["pause:local"], "Layers": ["layer.tar"]}],
    )
    hosts.command(f"cd {WORK}/pause; tar cf image.tar *.json layer.tar")
    return WORK / "pause/image.tar"


class Node:
    def __init__(self, programs, quorate, image):
        self.api = api = control.Control(
            programs,
            quorate,
            f"{control.CONTROLLERS},endpointslice,persistentvolume-binder,nodelifecycle",
        )
        write("cni/pods.conflist", NETWORK)
        api.start("containerd", f"--config {write('containerd.toml', CONTAINERD)}")
        hosts.until(lambda: attempt("ctr", "version").returncode == 0)
        for archive in [pause_image(), image]:
            must("ctr", "--namespace", "k8s.io", "images", "import", archive)
        api.start(
            "kubelet",
            f"""--kubeconfig config --config {write("kubelet.json", KUBELET)} --node-ip {control.ADDRESS}
            --root-dir {WORK}/kubelet --volume-plugin-dir {WORK}/plugins""",
        )
        api.start("kube-scheduler", "--kubeconfig config --leader-elect=false --secure-port 0")
        api.start(
            "kube-proxy",
            "--kubeconfig config --proxy-mode nftables --conntrack-max-per-core 0 --masquerade-all --oom-score-adj 0",
        )
        self.dns = api.start(
            "dnsmasq",
            f"--no-daemon --no-resolv --no-hosts --local=/#/ --addn-hosts={write('names', '')} --pid-file",
        )
        threading.Thread(target=self.publish_names, daemon=True).start()
        for number in range(16):
            self.add_volume(f"volume-{number}", "ReadWriteOnce" if number else "ReadWriteMany")
        must("kubectl", "wait", "--for", "create", "node/node", "--timeout", "30s")
        must("kubectl", "wait", "--for", "condition=Ready", "node/node", "--timeout", "30s")

    def add_volume(self, name, mode):
        (WORK / name).mkdir()
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        self.api.call(
            "POST",
            "persistentvolumes",
            {
                "metadata": {"name": name},
                "spec": {
                    "capacity": {"storage": "8Gi"},
                    "accessModes": [mode],
                    "local": {"path": str(WORK / name)},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
                },
            },
        )

    def publish_names(self):
        """Follows the rules of the cluster's DNS: a pod has a name while it is a ready endpoint of
        a headless service."""
        while not time.sleep(0.5):
            names = []
            for item in self.api.call("GET", "services")["items"]:
                if item["spec"]["clusterIP"] != "None":
                    names.append(
                        f"{item['spec']['clusterIP']} {item['metadata']['name']}.{item['metadata']['namespace']}"
                    )
            for item in self.api.call("GET", "endpointslices", group="apis/discovery.k8s.io")[
                "items"
            ]:
                service = f"{item['metadata']['labels']['kubernetes.io/service-name']}.{item['metadata']['namespace']}"
                names += [
                    f"{one['addresses'][0]} {one['hostname']}.{service}"
                    for one in item["endpoints"] or []
                    if "hostname" in one and one["conditions"]["ready"]
                ]
            text = "".join(f"{name}.svc.cluster.local\n" for name in names)
            if text != (WORK / "names").read_text():
                write("names", text)
                self.dns.send_signal(signal.SIGHUP)

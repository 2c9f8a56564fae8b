"""A Kubernetes control plane in this network namespace: the real API server and controllers, with
quorate as their store."""

import json
import os
import pathlib
import ssl
import subprocess
import time
import urllib.error
import urllib.request

import hosts

HOME = pathlib.Path("/mnt/control")
ADDRESS, PORT = "10.0.0.254", "6443"
AUTHORITY = HOME / "server.pem"
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,cronjob,serviceaccount,root-ca-cert-publisher,"
    "garbagecollector,pvc-protection"
)


class Control:
    def __init__(self, programs, quorate, controllers=CONTROLLERS):
        HOME.mkdir()
        self.token = os.urandom(16).hex()
        (HOME / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        os.environ.update(
            PATH=f"{programs}:{os.environ['PATH']}", KUBECONFIG=str(HOME / "config"), HOME=str(HOME)
        )
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        hosts.command(f"""cd {HOME}; exec >/dev/null
            ip link set lo up
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -keyout server.key \
              -addext subjectAltName=IP:{ADDRESS},IP:10.96.0.1 -out server.pem 2>/dev/null
            kubectl config set-cluster test --server https://{ADDRESS}:{PORT} --certificate-authority {AUTHORITY}
            kubectl config set-credentials admin --token {self.token}
            kubectl config set-context test --cluster test --user admin
            kubectl config use-context test
            {quorate} format --data store""")
        self.trust = ssl.create_default_context(cafile=AUTHORITY)
        self.start(quorate, "serve --data store --etcd 127.0.0.1:2379 --cores 1")
        self.start(
            "kube-apiserver",
            f"""--etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS} --secure-port {PORT}
            --tls-cert-file server.pem --tls-private-key-file server.key --token-auth-file tokens --authorization-mode RBAC
            --service-account-issuer test --service-account-key-file server.pem --service-account-signing-key-file server.key
            --service-cluster-ip-range 10.96.0.0/24""",
        )
        hosts.until(self.is_ready, lambda: (HOME / "kube-apiserver.log").read_text()[-2000:])
        self.start(
            "kube-controller-manager",
            f"""--kubeconfig config --controllers {controllers} --root-ca-file server.pem
            --leader-elect=false --secure-port 0""",
        )
        hosts.until(
            lambda: self.call("GET", "namespaces/default/serviceaccounts/default"),
            lambda: (HOME / "kube-controller-manager.log").read_text()[-2000:],
        )

    def start(self, program, arguments):
        with open(HOME / f"{pathlib.Path(program).name}.log", "w") as log:
            return subprocess.Popen([program, *arguments.split()], cwd=HOME, stdout=log, stderr=log)

    def is_ready(self):
        try:
            return urllib.request.urlopen(
                f"https://{ADDRESS}:{PORT}/readyz", context=self.trust, timeout=5
            )
        except OSError:
            time.sleep(0.5)

    def call(self, method, path, body=None, group="api"):
        """Calls the API. Returns None if the object does not exist, or has been replaced."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(
            f"https://{ADDRESS}:{PORT}/{group}/v1/{path}",
            body and json.dumps(body).encode(),
            {"Authorization": f"Bearer {self.token}", "Content-Type": kind},
            method=method,
        )
        try:
            return json.load(urllib.request.urlopen(request, context=self.trust, timeout=30))
        except urllib.error.HTTPError as refusal:
            if refusal.code in (404, 409):
                return None
            raise OSError(f"{method} {path}: {refusal.read().decode()}") from None

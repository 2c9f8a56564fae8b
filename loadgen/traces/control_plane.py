"""Kubernetes' API server, controller manager and scheduler, with 20 nodes that have no kubelet.

The script stands in for the kubelets: it renews the nodes' leases and marks pods as running. It
also scales ten deployments up and down."""

import json
import time

import kubernetes
from harness import Product
from world import http, until

NODE_COUNT, DEPLOYMENT_COUNT = 20, 10
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
PODS = "/api/v1/namespaces/default/pods"


def now():
    return time.strftime("%Y-%m-%dT%H:%M:%S.000000Z", time.gmtime())


def node(name):
    resources = {"cpu": "8", "memory": "32Gi", "pods": "110"}
    conditions = [{"type": "Ready", "status": "True"}]
    status = {"capacity": resources, "allocatable": resources, "conditions": conditions}
    return {"metadata": {"name": name}, "status": status}


def deployment(name):
    labels = {"app": name}
    pod = {"containers": [{"name": "app", "image": "app"}], "terminationGracePeriodSeconds": 0}
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": 5, "selector": {"matchLabels": labels}, "template": template}
    return {"metadata": {"name": name}, "spec": spec}


def prepare(world):
    """Creates the objects, so that the trace has a starting state."""
    _, api = kubernetes.start_apiserver(world)
    for name in (f"node-{number}" for number in range(NODE_COUNT)):
        api("/api/v1/nodes", node(name))
        lease = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now()}
        until(lambda: api(LEASES, {"metadata": {"name": name}, "spec": lease}))
    for number in range(DEPLOYMENT_COUNT):
        api(DEPLOYMENTS, deployment(f"app-{number}"))
    world.end("apiserver")


def start(world):
    url, api = kubernetes.start_apiserver(world)
    kubernetes.start_components(world, url)

    def patch(path, body):
        headers = kubernetes.HEADERS | {"Content-Type": "application/merge-patch+json"}
        http(url + path, body, "PATCH", headers, context=kubernetes.CONTEXT)

    def renew(number):
        patch(f"{LEASES}/node-{number % NODE_COUNT}", {"spec": {"renewTime": now()}})

    def scale(number):
        replicas = 2 + number * 7 % 9
        patch(f"{DEPLOYMENTS}/app-{number % DEPLOYMENT_COUNT}", {"spec": {"replicas": replicas}})

    def run_pods(_):
        pending = api(f"{PODS}?fieldSelector=status.phase=Pending,spec.nodeName!=")
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        for pod in json.loads(pending)["items"]:
            try:
                patch(f"{PODS}/{pod['metadata']['name']}/status", {"status": status})
            except RuntimeError as error:
                if not str(error).startswith("404"):  # The deployment may have shrunk meanwhile.
                    raise

    until(lambda: json.loads(api(PODS))["items"])
    work = {"renew": (renew, 10 / NODE_COUNT), "scale": (scale, 0.5), "run pods": (run_pods, 0.5)}
    return Product(kubernetes.version(), work, dict)

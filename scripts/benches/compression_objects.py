"""The objects that `scripts/bench compression` sends to Kubernetes. Identifiers, digests and secrets are random."""

import base64
import gzip
import json
import random
import time

R = random.Random(1)
NAMES = "cart checkout catalog search billing ledger invoice profile login mailer ranking pricing stock shipping returns".split()
NAMES += "reviews media thumbnail gateway fraud audit export webhook coupon wishlist geocoder notifier reports tax quota".split()
IMAGES = "kube-proxy pause coredns cilium fluent-bit node-exporter envoy redis nginx postgres csi-node-driver-registrar".split()
IMAGES += "livenessprobe metrics-server opentelemetry-collector cert-manager-controller busybox external-dns".split()
ZONES = ["eu-west-1a", "eu-west-1b", "eu-west-1c"]
GROUP = "delivery.example.com"


def digits(count):
    return f"{R.getrandbits(4 * count):0{count}x}"


def uuid():
    return "-".join(map(digits, (8, 4, 4, 4, 12)))


def address():
    return f"10.{R.randrange(256)}.{R.randrange(256)}.{R.randrange(2, 255)}"


def version():
    return f"{R.randrange(1, 5)}.{R.randrange(30)}.{R.randrange(12)}"


def moment(within_secs=60, fraction=""):
    return time.strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z", time.gmtime(time.time() - R.randrange(within_secs)))


def encoded(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def some(items, least, most):
    return R.sample(list(items), R.randint(least, most))


def thing(api, kind, name, meta=None, **rest):
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name} | (meta or {})} | rest


def settings(name):
    """Returns the settings from which an application takes its environment and its configuration file."""
    other = R.choice(NAMES)
    return {
        "LOG_LEVEL": R.choice(["info", "warn", "debug"]), "LOG_FORMAT": "json", "ENVIRONMENT": "production", "TZ": "UTC",
        "DATABASE_HOST": f"{name}-{digits(12)}.db.example.com", "DATABASE_POOL_SIZE": str(R.randrange(5, 80)),
        "REDIS_URL": f"redis://{name}-cache:6379/{R.randrange(8)}", "CACHE_TTL_SECONDS": str(R.randrange(30, 900)),
        "KAFKA_BOOTSTRAP_SERVERS": "kafka-bootstrap.messaging.svc:9093", "KAFKA_CONSUMER_GROUP": f"{name}-v{R.randrange(9)}",
        "OTEL_SERVICE_NAME": name, "OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector.monitoring:4317",
        "JAVA_TOOL_OPTIONS": f"-XX:MaxRAMPercentage={R.randrange(50, 85)} -XX:+ExitOnOutOfMemoryError",
        f"{other.upper()}_API_URL": f"http://{other}.{R.choice(NAMES)}.svc.cluster.local:8080", "GOMAXPROCS": "2",
        "SENTRY_DSN": f"https://{digits(32)}@errors.example.com/{R.randrange(999)}", "OAUTH_CLIENT_ID": uuid(),
        "S3_BUCKET": f"{name}-assets-{digits(8)}", "REQUEST_TIMEOUT": f"{R.randrange(2, 60)}s", "AWS_REGION": "eu-west-1",
        "FEATURE_FLAGS": ",".join(some(NAMES, 1, 4)), "MAX_RETRIES": str(R.randrange(2, 9)),
    }


def resources():
    memory = R.choice([64, 128, 256, 512, 1536])
    return {"requests": {"cpu": f"{R.randrange(1, 20) * 50}m", "memory": f"{memory}Mi"}, "limits": {"memory": f"{2 * memory}Mi"}}


def pod_spec(name, labels):
    def probe(path):
        return {"httpGet": {"path": path, "port": "http"}, "initialDelaySeconds": R.randrange(30), "periodSeconds": 10}

    env = [{"name": key, "value": value} for key, value in some(settings(name).items(), 2, 14)]
    env += [{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]
    env += [{"name": "DATABASE_PASSWORD", "valueFrom": {"secretKeyRef": {"name": name, "key": "password"}}}]
    volumes = [
        ({"name": "config", "configMap": {"name": name}}, f"/etc/{name}"),
        ({"name": "tls", "secret": {"secretName": f"{name}-tls"}}, "/var/run/tls"),
        ({"name": "tmp", "emptyDir": {}}, "/tmp"),
    ][: R.randint(1, 3)]
    main = {
        "name": name, "image": f"images.example.com/shop/{name}:{version()}-{digits(7)}", "env": env, "resources": resources(),
        "ports": [{"name": "http", "containerPort": 8080}, {"name": "metrics", "containerPort": 9090}],
        "livenessProbe": probe("/healthz"), "readinessProbe": probe("/ready"),
        "volumeMounts": [{"name": volume["name"], "mountPath": path} for volume, path in volumes],
    }
    spec = {"containers": [main], "volumes": [volume for volume, _ in volumes]}
    if R.random() < 0.6:
        main["securityContext"] = {"allowPrivilegeEscalation": False, "runAsNonRoot": True, "capabilities": {"drop": ["ALL"]}}
    for sidecar, words in [("envoy", "-c /etc/envoy/envoy.yaml --concurrency 2"), ("fluent-bit", "-i tail -o forward")]:
        if R.random() < 0.3:
            image = f"images.example.com/mirror/{sidecar}:v{version()}"
            spec["containers"].append({"name": sidecar, "image": image, "args": words.split(), "resources": resources()})
    if R.random() < 0.25:
        spec["initContainers"] = [{"name": "migrate", "image": main["image"], "command": ["/app/migrate", "up"], "env": env[-1:]}]
    if R.random() < 0.4:
        spread = {"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "ScheduleAnyway"}
        spec["topologySpreadConstraints"] = [spread | {"labelSelector": {"matchLabels": labels}}]
    return spec


def application(name, space, by_helm, certificate, key):
    """Returns the objects of one application, either as Helm or as `kubectl apply` would send them."""
    selector = {"app.kubernetes.io/name": name, "app.kubernetes.io/instance": f"{name}-{space}"} if by_helm else {"app": name}
    labels, notes = selector | {"team": space}, {}
    if by_helm:
        labels |= {"app.kubernetes.io/managed-by": "Helm", "helm.sh/chart": f"{name}-{version()}"}
        notes = {"meta.helm.sh/release-name": name, "meta.helm.sh/release-namespace": space}
    meta = {"namespace": space, "labels": labels, "annotations": notes}
    scrape = {"prometheus.io/scrape": "true", "prometheus.io/port": "9090", "checksum/config": digits(64)}
    template = {"metadata": {"labels": labels, "annotations": dict(some(scrape.items(), 0, 3))}, "spec": pod_spec(name, selector)}
    config = "".join(f"{key.lower().replace('_', '.')}={value}\n" for key, value in some(settings(name).items(), 5, 22))
    deployment = {"replicas": R.randint(1, 6), "selector": {"matchLabels": selector}, "template": template}
    ports = [{"name": "http", "port": 80, "targetPort": "http"}, {"name": "metrics", "port": 9090}][: R.randint(1, 2)]
    passwords = {field: encoded(encoded(R.randbytes(24))) for field in ["password", "api-key", "signing-key"][: R.randint(1, 3)]}
    release = {
        "source": {"url": f"https://git.example.com/{space}/{name}.git", "path": "deploy/production", "revision": digits(40)},
        "target": {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}, "interval": f"{R.randrange(1, 30)}m",
        "canary": {"steps": [{"weight": share, "pause": f"{R.randrange(60, 600)}s"} for share in sorted(some(range(99), 1, 4))]},
        "values": dict(some(settings(name).items(), 1, 6)),
    }
    objects = [
        thing("v1", "ConfigMap", name, meta, data={"application.properties": config}),
        thing("v1", "Secret", name, meta, data=passwords),
        thing("v1", "Service", name, meta, spec={"selector": selector, "ports": ports}),
        thing("apps/v1", "Deployment", name, meta, spec=deployment),
        thing(f"{GROUP}/v1", "Release", name, meta, spec=release),
    ]
    if by_helm:
        # Helm keeps each release in a Secret, packed by gzip and base64. A real one also holds the chart, and is larger.
        packed = encoded(encoded(gzip.compress(json.dumps(objects).encode())))
        meta = {"namespace": space, "labels": {"name": name, "owner": "helm", "status": "deployed", "version": "1"}}
        kept = {"type": "helm.sh/release.v1", "data": {"release": packed}}
        objects.append(thing("v1", "Secret", f"sh.helm.release.v1.{name}.v1", meta, **kept))
    else:
        for each in objects:
            applied = json.dumps(each, separators=(",", ":"), sort_keys=True) + "\n"
            each["metadata"] = meta | {"name": name, "annotations": {"kubectl.kubernetes.io/last-applied-configuration": applied}}
    if len(template["spec"]["volumes"]) > 1:
        data = {"tls.crt": encoded(certificate), "tls.key": encoded(key)}
        objects.append(thing("v1", "Secret", f"{name}-tls", {"namespace": space}, type="kubernetes.io/tls", data=data))
    return objects


def definition():
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}]
    spec = {"group": GROUP, "scope": "Namespaced", "names": {"kind": "Release", "plural": "releases"}, "versions": versions}
    return thing("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"releases.{GROUP}", spec=spec)


def release_status(release):
    revision = release["spec"]["source"]["revision"]
    states = [("Ready", "ReconciliationSucceeded", f"Applied revision main@sha1:{revision}")]
    states += [("Healthy", "Succeeded", f"Health check passed in {R.uniform(1, 900):.3f}ms")]
    conditions = [
        {"type": kind, "status": "True", "reason": reason, "message": text, "lastTransitionTime": moment()}
        for kind, reason, text in states
    ]
    history = [{"revision": digits(40), "deployedAt": moment(10**7), "version": version()} for _ in range(R.randint(1, 5))]
    return {"conditions": conditions, "history": history, "observedGeneration": 1}


def node(ip, images):
    name, zone = f"ip-{ip.replace('.', '-')}.eu-west-1.compute.internal", R.choice(ZONES)
    size, instance = R.choice(["m6i.2xlarge", "c6a.4xlarge", "r7i.xlarge"]), f"i-{digits(17)}"
    labels = {"kubernetes.io/hostname": name, "node.kubernetes.io/instance-type": size, "pool": R.choice(["general", "batch"])}
    for domain in ("kubernetes.io", "beta.kubernetes.io"):
        labels |= {f"{domain}/os": "linux", f"{domain}/arch": "amd64"}
    labels |= {"topology.kubernetes.io/region": "eu-west-1", "topology.kubernetes.io/zone": zone}
    notes = {"volumes.kubernetes.io/controller-managed-attach-detach": "true", "alpha.kubernetes.io/provided-node-ip": ip}
    notes["csi.volume.kubernetes.io/nodeid"] = json.dumps({"ebs.csi.aws.com": instance})
    states = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
    ]
    addresses = [("InternalIP", ip), ("InternalDNS", name), ("Hostname", name)]
    times = {"lastHeartbeatTime": moment(5), "lastTransitionTime": moment(10**6)}

    def room(cpu):
        sizes = {"memory": f"{R.randrange(30_000_000, 33_000_000)}Ki", "ephemeral-storage": f"{R.randrange(10**8)}Ki"}
        return sizes | {"cpu": cpu, "pods": "110", "hugepages-1Gi": "0", "hugepages-2Mi": "0"}

    status = {
        "capacity": room("8"), "allocatable": room("7910m"), "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        "conditions": [dict(zip(["type", "status", "reason", "message"], state)) | times for state in states],
        "addresses": [{"type": kind, "address": at} for kind, at in addresses],
        "nodeInfo": {
            "machineID": digits(32), "systemUUID": uuid(), "bootID": uuid(), "kernelVersion": "6.8.0-1036-aws",
            "osImage": "Ubuntu 24.04.3 LTS", "containerRuntimeVersion": "containerd://2.1.4", "kubeletVersion": "v1.34.1",
            "operatingSystem": "linux", "architecture": "amd64",
        },
        # A kubelet reports at most 50 images.
        "images": sorted(some(images, 12, 50), key=lambda image: -image["sizeBytes"]),
    }
    spec = {"providerID": f"aws:///{zone}/{instance}"}
    return thing("v1", "Node", name, {"labels": labels, "annotations": notes}, spec=spec, status=status)


def images():
    places = [f"images.example.com/shop/{name}" for name in NAMES * 2] + [f"images.example.com/mirror/{name}" for name in IMAGES]
    names = [[f"{place}@sha256:{digits(64)}", f"{place}:{version()}"] for place in places]
    return [{"names": pair, "sizeBytes": R.randrange(10**6, 10**9)} for pair in names]


def lease(owner):
    name = owner["metadata"]["name"]
    owners = [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": owner["metadata"]["uid"]}]
    spec = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": moment(5, f".{R.randrange(10**6):06}")}
    return thing("coordination.k8s.io/v1", "Lease", name, {"namespace": "kube-node-lease", "ownerReferences": owners}, spec=spec)


def pod_status(pod, host_ip):
    def container(spec, has_ended):
        identity, digest = f"containerd://{digits(64)}", f"{random.Random(spec['image']).getrandbits(256):064x}"
        ended = {"exitCode": 0, "reason": "Completed", "startedAt": moment(), "finishedAt": moment(), "containerID": identity}
        mounts = spec["volumeMounts"]
        return {
            "name": spec["name"], "ready": True, "started": not has_ended, "restartCount": 0, "containerID": identity,
            "state": {"terminated": ended} if has_ended else {"running": {"startedAt": moment()}},
            "image": spec["image"], "imageID": f"{spec['image'].partition(':')[0]}@sha256:{digest}",
            "resources": spec["resources"], "allocatedResources": spec["resources"].get("requests"),
            "volumeMounts": [mount | {"recursiveReadOnly": "Disabled"} if "readOnly" in mount else mount for mount in mounts],
            "user": {"linux": {"uid": 1000, "gid": 1000, "supplementalGroups": [1000]}},
        }

    ip, true = address(), {"status": "True", "observedGeneration": 1}
    kinds = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
    return {
        "phase": "Running", "startTime": moment(), "observedGeneration": 1,
        "hostIP": host_ip, "hostIPs": [{"ip": host_ip}], "podIP": ip, "podIPs": [{"ip": ip}],
        "conditions": [true | {"type": kind, "lastTransitionTime": moment()} for kind in kinds],
        "containerStatuses": [container(spec, False) for spec in pod["spec"]["containers"]],
        "initContainerStatuses": [container(spec, True) for spec in pod["spec"].get("initContainers", [])],
    }


def pod_events(pod, host):
    """Returns the events with which a kubelet reports the start of a pod's first container."""
    meta, first = pod["metadata"], pod["spec"]["containers"][0]
    about = {key: meta[key] for key in ("name", "namespace", "uid", "resourceVersion")}
    about |= {"apiVersion": "v1", "kind": "Pod", "fieldPath": f"spec.containers{{{first['name']}}}"}
    common = {"involvedObject": about, "type": "Normal", "count": 1, "firstTimestamp": moment(2), "lastTimestamp": moment(1)}
    common |= {"source": {"component": "kubelet", "host": host}, "reportingComponent": "kubelet", "reportingInstance": host}
    texts = {"Pulled": f'Container image "{first["image"]}" already present on machine'}
    texts |= {"Created": f"Created container: {first['name']}", "Started": f"Started container {first['name']}"}
    for reason, text in texts.items():
        name = f"{meta['name']}.{time.time_ns():x}"
        yield thing("v1", "Event", name, {"namespace": meta["namespace"]}, reason=reason, message=text, **common)

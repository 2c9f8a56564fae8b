# Three nodes on Kubernetes 1.28 or newer. docs/kubernetes.md explains it. Run this once, before `kubectl apply -f kubernetes.yaml`:
#
#   kubectl create secret generic quorate --from-literal=cluster=$(openssl rand -hex 16) --from-literal=peer=$(openssl rand -hex 32)
#
# Doors do not use TLS here, so all clients that reach the pods may do everything. The network policy admits only pods with the
# label `quorate-client: "true"`, if the cluster's network enforces policies. For TLS see docs/security.md.

apiVersion: v1
kind: ConfigMap
metadata:
  name: quorate
  labels: { app: quorate }
data:
  quorate.toml: |
    data = "/var/lib/quorate/data"
    disk = "8G"   # A quarter of it may be data, which is also kept in memory.
    members = ["1=quorate-1.quorate:7400", "2=quorate-2.quorate:7400", "3=quorate-3.quorate:7400"]
    peer = "0.0.0.0:7400"
    peer-secret = "/run/secrets/quorate/peer"
    plaintext = true
    native = "0.0.0.0:7411"
    zk = "0.0.0.0:2181"
    etcd = "0.0.0.0:2379"
    consul = "0.0.0.0:8500"
    admin = "0.0.0.0:7470"
    may-see = ["anybody"]
    may-operate = ["anybody"]
    may-read-all = ["anybody"]
---
# DNS names for the members, which must resolve before the pods are ready: a new cluster starts when all three have met.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels: { app: quorate }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: quorate }
  ports:
    - { name: peer, port: 7400 }
---
# The service for clients.
apiVersion: v1
kind: Service
metadata:
  name: quorate-client
  labels: { app: quorate }
spec:
  selector: { app: quorate }
  ports:
    - { name: native, port: 7411 }
    - { name: zookeeper, port: 2181 }
    - { name: etcd, port: 2379 }
    - { name: consul, port: 8500 }
    - { name: admin, port: 7470 }
---
# Two of three must run, so Kubernetes may evict only one at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
  labels: { app: quorate }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: quorate }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
  labels: { app: quorate }
spec:
  podSelector:
    matchLabels: { app: quorate }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app: quorate }
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels: { quorate-client: "true" }
      ports:
        - port: 7411
        - port: 2181
        - port: 2379
        - port: 8500
        - port: 7470
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
  labels: { app: quorate }
spec:
  serviceName: quorate
  replicas: 3
  # quorate-1 is node 1: there is no node 0.
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: { app: quorate }
  template:
    metadata:
      labels: { app: quorate }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7470"
    spec:
      # A leader hands over before it ends, which takes about a second.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: quorate }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: quorate }
      securityContext:
        runAsNonRoot: true
        runAsUser: 7411
        runAsGroup: 7411
        fsGroup: 7411
        fsGroupChangePolicy: OnRootMismatch
        # This profile forbids io_uring, so the server uses epoll, which takes more CPU per write. If seccomp.json is on the
        # hosts, in the kubelet's folder for such profiles, use { type: Localhost, localhostProfile: seccomp.json }
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        - name: format
          image: &image quorate:0.2.1
          args: [format, --once, --config=/etc/quorate/quorate.toml, --node=$(NODE), --cluster=$(CLUSTER)]
          env: &env
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: CLUSTER
              valueFrom:
                secretKeyRef: { name: quorate, key: cluster }
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts: &mounts
            - { name: data, mountPath: /var/lib/quorate }
            - { name: config, mountPath: /etc/quorate }
            - { name: secret, mountPath: /run/secrets/quorate }
      containers:
        - name: quorate
          image: *image
          args: [serve, --config=/etc/quorate/quorate.toml, --node=$(NODE), --cluster=$(CLUSTER)]
          env: *env
          securityContext: *confined
          volumeMounts: *mounts
          ports:
            - { name: peer, containerPort: 7400 }
            - { name: native, containerPort: 7411 }
            - { name: zookeeper, containerPort: 2181 }
            - { name: etcd, containerPort: 2379 }
            - { name: consul, containerPort: 8500 }
            - { name: admin, containerPort: 7470 }
          # The node reads its log before it answers: a minute for some gigabytes.
          startupProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 4Gi }
      volumes:
        - name: config
          configMap: { name: quorate }
        - name: secret
          secret:
            secretName: quorate
            defaultMode: 0440
            items: [{ key: peer, path: peer }]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }

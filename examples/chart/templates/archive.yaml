{{- $archive := .Values.archive }}
{{- if $archive.enabled }}
{{- if eq (empty $archive.bucket) (empty $archive.existingClaim) }}
  {{- fail "the archive needs one place; set archive.bucket or archive.existingClaim" }}
{{- end }}
{{- $selector := set (include "quorate.release" . | fromYaml) "app.kubernetes.io/component" "archiver" }}
{{- $variables := dict "ARCHIVE" ($archive.bucket | default "/archive") "RETENTION" $archive.retention }}
{{- $_ := set $variables "SNAPSHOT_INTERVAL" $archive.snapshotInterval }}
{{- $mounts := list }}
{{- if $archive.existingClaim }}
  {{- $mounts = append $mounts (dict "name" "archive" "mountPath" "/archive") }}
{{- end }}
{{- if $archive.keySecret }}
  {{- $mounts = append $mounts (dict "name" "archive-key" "mountPath" "/etc/quorate-archive" "readOnly" true) }}
  {{- $_ = set $variables "KEY_FILE" "/etc/quorate-archive/key" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "quorate.metadata" (list . "-archiver") | nindent 2 }}
spec:
  # An archive takes one archiver at a time.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "archiver") }}
    spec:
      automountServiceAccountToken: false
      containers:
        - name: archiver
          resources: {{ toJson $archive.resources }}
          ports: [{ name: metrics, containerPort: 7480 }]
          {{- with $archive.credentialsSecret }}
          envFrom: [{ secretRef: { name: {{ quote . }} } }]
          {{- end }}
          {{- include "quorate.container" (list . "archive" $variables $mounts) | nindent 10 }}
      {{- include "quorate.pod" . | nindent 6 }}
        {{- with $archive.existingClaim }}
        - name: archive
          persistentVolumeClaim: { claimName: {{ quote . }} }
        {{- end }}
        {{- with $archive.keySecret }}
        - name: archive-key
          secret: { secretName: {{ quote . }}, defaultMode: 288 }
        {{- end }}

{{- $metrics := .Values.metrics }}
{{- if and $metrics.enabled (or $metrics.podMonitor.enabled $metrics.serviceMonitor.enabled) }}
{{- $monitor := $metrics.podMonitor.enabled | ternary $metrics.podMonitor $metrics.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "quorate.metadata" (list . "-archiver" $monitor.additionalLabels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{ toJson $selector }}
  podMetricsEndpoints: [{ port: metrics, interval: {{ $monitor.interval }} }]
{{- end }}
{{- end }}

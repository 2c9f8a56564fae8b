{{- $metrics := .Values.metrics }}
{{- if $metrics.enabled }}
{{- $full := include "quorate.fullname" . }}
{{- $tls := include "quorate.tls" . | fromJson }}
{{- $labels := set (include "quorate.release" . | fromYaml) "app.kubernetes.io/component" "metrics" }}
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "-metrics" $labels) | nindent 2 }}
spec:
  # The metrics of a member that is not ready matter most.
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.members" . | nindent 4 }}
  ports:
    - { name: metrics, port: {{ $metrics.service.port }}, targetPort: admin }

{{- range $kind, $monitor := dict "PodMonitor" $metrics.podMonitor "ServiceMonitor" $metrics.serviceMonitor }}
{{- if $monitor.enabled }}
{{- $ofPods := eq $kind "PodMonitor" }}
---
apiVersion: monitoring.coreos.com/v1
kind: {{ $kind }}
metadata:
  {{- include "quorate.metadata" (list $ "" $monitor.additionalLabels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{ $ofPods | ternary (include "quorate.members" $ | fromYaml) $labels | toJson }}
  {{ $ofPods | ternary "podMetricsEndpoints" "endpoints" }}:
    - port: {{ $ofPods | ternary "admin" "metrics" }}
      interval: {{ $monitor.interval }}
      scheme: {{ empty $tls | ternary "http" "https" }}
      {{- if $monitor.tlsConfig }}
      tlsConfig: {{ toJson $monitor.tlsConfig }}
      {{- else if $tls.generated }}
      tlsConfig:
        serverName: {{ $full }}
        ca: { secret: { name: {{ $full }}-client-tls, key: ca.crt } }
        cert: { secret: { name: {{ $full }}-client-tls, key: tls.crt } }
        keySecret: { name: {{ $full }}-client-tls, key: tls.key }
      {{- else if $tls }}
        {{- fail (printf "the %s needs a client certificate; set its tlsConfig, and add the subject to admin.viewers" $kind) }}
      {{- end }}
{{- end }}
{{- end }}

{{- if $metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "quorate.metadata" (list . "" $metrics.prometheusRule.additionalLabels) | nindent 2 }}
spec:
  {{- with $metrics.prometheusRule.rules }}
  groups: [{ name: {{ $full }}, rules: {{ toJson . }} }]
  {{- else }}
  {{- .Files.Get "alerts.yaml" | fromYaml | toYaml | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}

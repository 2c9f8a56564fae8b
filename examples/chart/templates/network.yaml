{{- $service := .Values.service }}
{{- $policy := .Values.networkPolicy }}
{{- $ports := include "quorate.ports" . | fromJson }}
# The members' DNS names. They must resolve before the pods are ready, because a new cluster starts when its founders have met.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "-headless") | nindent 2 }}
  annotations: {{ toJson $service.headless.annotations }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.members" . | nindent 4 }}
  ports:
    {{- range $ports }}
    - { name: {{ .serviceName }}, port: {{ .number }}, targetPort: {{ .name }} }
    {{- end }}
---
# The service for clients. It may be a load balancer, so it has neither the peer port nor the admin port.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson $service.annotations }}
spec:
  type: {{ $service.type }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "quorate.members" . | nindent 4 }}
  ports:
    {{- range $ports }}
    {{- if .public }}
    - name: {{ .serviceName }}
      port: {{ .servicePort }}
      targetPort: {{ .name }}
      {{- with get $service.nodePorts .key }}
      nodePort: {{ . }}
      {{- end }}
    {{- end }}
    {{- end }}
{{- if $policy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "quorate.members" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "quorate.release" . | nindent 14 }}
    - ports:
        {{- range $ports }}
        {{- if .public }}
        - port: {{ .number }}
        {{- end }}
        {{- end }}
      {{- if not $policy.allowExternal }}
      from:
        - namespaceSelector: {}
          podSelector:
            matchLabels: { {{ include "quorate.fullname" . }}-client: "true" }
      {{- end }}
    {{- if and .Values.metrics.enabled $policy.metricsFrom }}
    - ports: [{ port: {{ $ports.admin.number }} }]
      from: {{ toJson $policy.metricsFrom }}
    {{- end }}
    {{- range $policy.extraIngress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

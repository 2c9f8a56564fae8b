apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
data:
  replicas: {{ quote .Values.replicaCount }}
  quorate.toml: |
    {{- include "quorate.config" . | trim | nindent 4 }}
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
---
# The founders fill this record (scripts/start.sh), and its uid is the cluster's id. Like the volumes, it outlives the release.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (list . "-founders" (include "quorate.members" . | fromYaml)) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
{{- if .Values.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quorate.account" . | quote }}
  {{- omit (include "quorate.metadata" (list . "") | fromYaml) "name" | toYaml | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "quorate.fullname" . }}-founders]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "quorate.fullname" . }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "quorate.account" . | quote }}, namespace: {{ quote .Release.Namespace }} }

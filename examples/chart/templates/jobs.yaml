{{- $full := include "quorate.fullname" . }}
{{- $ports := include "quorate.ports" . | fromJson }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "quorate.metadata" (list . "-test" (include "quorate.podLabels" (list . "test") | fromJson)) | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- $service := print $full "." (include "quorate.suffix" .) }}
  {{- $variables := dict "SERVICE" $service "NATIVE_SERVICE_PORT" $ports.native.servicePort }}
  {{- include "quorate.task" (list . "test" $variables list) | nindent 2 }}

{{- if .Values.preUpgradeJob.enabled }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "quorate.metadata" (list . "-pre-upgrade") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "pre-upgrade") }}
    spec:
      {{- include "quorate.task" (list . "shrink" (dict "WANTED" .Values.replicaCount) list) | nindent 6 }}
{{- end }}

{{- $backups := .Values.disasterRecovery }}
{{- if $backups.enabled }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "quorate.metadata" (list . "-snapshotter") | nindent 2 }}
spec:
  schedule: {{ quote $backups.cronjob.schedule }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: {{ $backups.cronjob.historyLimit }}
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {{ include "quorate.podLabels" (list . "snapshotter") }}
        spec:
          {{- $variables := dict "KEEP" $backups.cronjob.snapshotHistoryLimit }}
          {{- $mounts := list (dict "name" "snapshots" "mountPath" "/snapshots") }}
          {{- include "quorate.task" (list . "backup" $variables $mounts) | nindent 10 }}
            - name: snapshots
              persistentVolumeClaim:
                claimName: {{ $backups.pvc.existingClaim | default (print $full "-snapshotter") | quote }}
{{- if not $backups.pvc.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "quorate.metadata" (list . "-snapshotter") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: {{ toJson $backups.pvc.accessModes }}
  resources:
    requests: { storage: {{ quote $backups.pvc.size }} }
  {{- with $backups.pvc.storageClassName }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- $v := .Values }}
{{- $full := include "quorate.fullname" . }}
{{- $ports := include "quorate.ports" . | fromJson }}
{{- $tls := include "quorate.tls" . | fromJson }}
{{- $selector := dict "matchLabels" (include "quorate.members" . | fromYaml) }}
{{- $variables := dict "PEER_PORT" $ports.peer.number }}
{{- $mounts := prepend $v.extraVolumeMounts (dict "name" "data" "mountPath" "/var/lib/quorate") }}
{{- if not $tls }}{{ $mounts = append $mounts (dict "name" "peer" "mountPath" "/etc/quorate-peer") }}{{ end }}
{{- if $v.auth.client.enabled }}{{ $mounts = append $mounts (dict "name" "sasl" "mountPath" "/etc/quorate-sasl") }}{{ end }}
{{- if $v.startFromSnapshot.enabled }}
  {{- $_ := set $variables "SNAPSHOT" (print "/snapshots/" $v.startFromSnapshot.snapshotFilename) }}
  {{- $mounts = append $mounts (dict "name" "snapshots" "mountPath" "/snapshots" "readOnly" true) }}
{{- end }}
{{- /* The server reads these only when it starts, so a change must restart the pods. */}}
{{- $read := print (include "quorate.config" .) $v.auth.client.serverUsers $v.auth.client.serverPasswords }}
{{- $annotations := dict "checksum/configuration" (sha256sum $read) }}
{{- if and $v.metrics.enabled (not $tls) }}
  {{- $_ := merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString $ports.admin.number)) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
spec:
  serviceName: {{ $full }}-headless
  replicas: {{ $v.replicaCount }}
  # No founder is ready until all founders have met.
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson $v.updateStrategy }}
  minReadySeconds: {{ $v.minReadySeconds }}
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ include "quorate.podLabels" (list . "member") }}
      annotations: {{ merge $annotations $v.podAnnotations | toJson }}
    spec:
      serviceAccountName: {{ include "quorate.account" . | quote }}
      automountServiceAccountToken: true
      terminationGracePeriodSeconds: {{ $v.terminationGracePeriodSeconds }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      {{- if $v.affinity }}
      affinity: {{ toJson $v.affinity }}
      {{- else if eq $v.podAntiAffinityPreset "hard" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
      {{- else if eq $v.podAntiAffinityPreset "soft" }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, podAffinityTerm: {{ toJson $apart }} }]
      {{- end }}
      topologySpreadConstraints:
        {{- range $v.topologySpreadConstraints }}
        - {{ toJson . }}
        {{- else }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{ toJson $selector }}
        {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" (list . "start" $variables $mounts) | nindent 10 }}
          resources: {{ toJson $v.resources }}
          ports:
            {{- range $ports }}
            - { name: {{ .name }}, containerPort: {{ .number }} }
            {{- end }}
          {{- range $probe, $path := dict "startupProbe" "/healthz" "livenessProbe" "/healthz" "readinessProbe" "/readyz" }}
          {{- if (get $v $probe).enabled }}
          {{ $probe }}:
            httpGet: { path: {{ $path }}, port: admin, scheme: {{ empty $tls | ternary "HTTP" "HTTPS" }} }
            {{- omit (get $v $probe) "enabled" | toYaml | nindent 12 }}
          {{- end }}
          {{- end }}
      {{- include "quorate.pod" . | nindent 6 }}
        {{- if not $tls }}
        - name: peer
          secret:
            secretName: {{ $v.auth.peer.existingSecret | default $full | quote }}
            defaultMode: 288
            items: [{ key: peer, path: peer }]
        {{- end }}
        {{- if $v.auth.client.enabled }}
        - name: sasl
          secret: { secretName: {{ $full }}, defaultMode: 288, items: [{ key: jaas.conf, path: jaas.conf }] }
        {{- end }}
        {{- if $v.startFromSnapshot.enabled }}
        - name: snapshots
          persistentVolumeClaim: { claimName: {{ quote $v.startFromSnapshot.existingClaim }}, readOnly: true }
        {{- end }}
        {{- range $v.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- with $v.persistence.annotations }}
        annotations: {{ toJson . }}
        {{- end }}
      spec:
        accessModes: {{ toJson $v.persistence.accessModes }}
        resources:
          requests: { storage: {{ quote $v.persistence.size }} }
        {{- with $v.persistence.storageClass }}
        storageClassName: {{ eq . "-" | ternary "" . | quote }}
        {{- end }}
        {{- with $v.persistence.selector }}
        selector: {{ toJson . }}
        {{- end }}
{{- if $v.pdb.create }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: {{ $v.pdb.maxUnavailable }}
  selector: {{ toJson $selector }}
{{- end }}

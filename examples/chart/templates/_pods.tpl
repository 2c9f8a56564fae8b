{{/* The parts that the members' pods share with the pods of the jobs and the test. */}}

{{/* The beginning of a pod's specification. More volumes may follow. */}}
{{- define "quorate.pod" -}}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- if .Values.podSecurityContext.enabled }}
securityContext: {{ omit .Values.podSecurityContext "enabled" | toJson }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
volumes:
  - name: config
    configMap: { name: {{ include "quorate.fullname" . }} }
  {{- with include "quorate.tls" . | fromJson }}
  - name: tls
    secret: { secretName: {{ quote .secret }}, defaultMode: 288 }
  {{- end }}
{{- end }}

{{/* A container that runs a script. Takes the context, the script's name, more variables and more mounts. */}}
{{- define "quorate.container" -}}
{{- $ := first . }}
{{- $image := $.Values.image }}
{{- $full := include "quorate.fullname" $ }}
{{- $ports := include "quorate.ports" $ | fromJson }}
{{- $tls := include "quorate.tls" $ | fromJson }}
{{- $tag := $image.tag | default $.Chart.AppVersion }}
{{- $version := empty $image.digest | ternary (print ":" $tag) (print "@" $image.digest) -}}
image: {{ print (list $image.registry $image.repository | compact | join "/") $version | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
command: [sh, /etc/quorate/{{ index . 1 }}.sh]
{{- if $.Values.containerSecurityContext.enabled }}
securityContext: {{ omit $.Values.containerSecurityContext "enabled" | toJson }}
{{- end }}
env:
  - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: FULLNAME, value: {{ $full }} }
  - { name: DOMAIN, value: {{ $full }}-headless.{{ include "quorate.suffix" $ }} }
  - { name: ADMIN_PORT, value: "{{ $ports.admin.number }}" }
  {{- if $tls }}
  - { name: TLS_CA, value: /etc/quorate-tls/{{ $.Values.auth.client.caFilename }} }
  - { name: TLS_CERT, value: /etc/quorate-tls/{{ $.Values.auth.client.certFilename }} }
  - { name: TLS_KEY, value: /etc/quorate-tls/{{ $.Values.auth.client.certKeyFilename }} }
  {{- end }}
  {{- if and $.Values.auth.rbac.create (has (index . 1) (list "start" "test")) }}
  - name: ROOT_PASSWORD
    valueFrom:
      secretKeyRef:
        name: {{ $.Values.auth.rbac.existingSecret | default $full | quote }}
        key: {{ quote $.Values.auth.rbac.existingSecretPasswordKey }}
  - { name: ETCD_PORT, value: "{{ $ports.etcd.number }}" }
  - { name: ETCD_SERVICE_PORT, value: "{{ $ports.etcd.servicePort }}" }
  {{- end }}
  {{- range $name, $value := index . 2 }}
  - { name: {{ $name }}, value: {{ quote $value }} }
  {{- end }}
  {{- range $.Values.extraEnvVars }}
  - {{ toJson . }}
  {{- end }}
volumeMounts:
  - { name: config, mountPath: /etc/quorate, readOnly: true }
  {{- if $tls }}
  - { name: tls, mountPath: /etc/quorate-tls, readOnly: true }
  {{- end }}
  {{- range index . 3 }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The labels of a pod. Takes the context and the component. */}}
{{- define "quorate.podLabels" -}}
{{- $ := first . }}
{{- $own := set (include "quorate.release" $ | fromYaml) "app.kubernetes.io/component" (last .) }}
{{- merge $own $.Values.podLabels $.Values.commonLabels | toJson }}
{{- end }}

{{/* The specification of a pod that runs one script and ends. Takes the arguments of quorate.container. */}}
{{- define "quorate.task" -}}
restartPolicy: Never
automountServiceAccountToken: false
containers:
  - name: {{ index . 1 }}
    resources: { requests: { cpu: 100m, memory: 128Mi } }
    {{- include "quorate.container" . | nindent 4 }}
{{ include "quorate.pod" (first .) }}
{{- end }}

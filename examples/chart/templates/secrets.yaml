{{- /* An upgrade looks up the random secrets and the certificates, so that they stay the same. */}}
{{- $full := include "quorate.fullname" . }}
{{- $auth := .Values.auth }}
{{- $tls := include "quorate.tls" . | fromJson }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $full).data | default dict }}
{{- $data := dict }}
{{- if not (or $tls $auth.peer.existingSecret) }}
  {{- $_ := set $data "peer" ($old.peer | default (randAlphaNum 64 | b64enc)) }}
{{- end }}
{{- if and $auth.rbac.create (not $auth.rbac.existingSecret) }}
  {{- $password := required "etcd's user root needs a password; set auth.rbac.rootPassword" $auth.rbac.rootPassword }}
  {{- $_ := set $data $auth.rbac.existingSecretPasswordKey (b64enc $password) }}
{{- end }}
{{- if $auth.client.enabled }}
  {{- $_ := set $data "jaas.conf" (include "quorate.jaas" . | b64enc) }}
{{- end }}
{{- with $data }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list $ "") | nindent 2 }}
data: {{ toJson . }}
{{- end }}

{{- if $tls.generated }}
{{- $members := (lookup "v1" "Secret" .Release.Namespace $tls.secret).data }}
{{- $client := (lookup "v1" "Secret" .Release.Namespace (print $full "-client-tls")).data }}
{{- if and $members (not $client) }}
  {{- fail (printf "the secret %s-client-tls is missing, and no new certificate can match; put the secret back" $full) }}
{{- end }}
{{- if not $members }}
  {{- $suffix := include "quorate.suffix" . }}
  {{- $names := list "localhost" }}
  {{- range $service := list $full (print $full "-headless") (print "*." $full "-headless") }}
    {{- $spaced := print $service "." $.Release.Namespace }}
    {{- $names = concat $names (list $service $spaced (print $spaced ".svc") (print $service "." $suffix)) }}
  {{- end }}
  {{- range until 9 }}{{ $names = append $names (printf "node-%d.quorate" (add1 .)) }}{{ end }}
  {{- $ca := genCAWithKey (print $full "-authority") 3650 (genPrivateKey "ecdsa") }}
  {{- $own := genSignedCertWithKey $full (list "127.0.0.1") $names 3650 $ca (genPrivateKey "ecdsa") }}
  {{- $other := genSignedCertWithKey "client" nil (list "client") 3650 $ca (genPrivateKey "ecdsa") }}
  {{- $members = dict $auth.client.caFilename (b64enc $ca.Cert) $auth.client.certFilename (b64enc $own.Cert) }}
  {{- $_ := set $members $auth.client.certKeyFilename (b64enc $own.Key) }}
  {{- $client = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $other.Cert) "tls.key" (b64enc $other.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list . "-tls") | nindent 2 }}
data: {{ toJson $members }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  {{- include "quorate.metadata" (list . "-client-tls") | nindent 2 }}
data: {{ toJson $client }}
{{- end }}

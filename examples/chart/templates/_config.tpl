{{/* quorate.toml. It names neither the node nor the members, so it is the same for all pods and for any replicaCount. */}}
{{- define "quorate.config" -}}
{{- $v := .Values }}
{{- $ports := include "quorate.ports" . | fromJson }}
{{- $tls := include "quorate.tls" . | fromJson }}
{{- $config := dict "log" (lower $v.logLevel) "zk" "off" }}
{{- range $setting, $port := $ports }}
  {{- $_ := set $config $setting (printf "0.0.0.0:%d" (int $port.number)) }}
{{- end }}

{{- $own := list "anybody" }}
{{- $viewers := $v.admin.viewers }}
{{- if $tls }}
  {{- $own = list ($v.admin.members | default (printf "CN=%s" (include "quorate.fullname" .))) }}
  {{- if $tls.generated }}{{ $viewers = append $viewers "CN=client" }}{{ end }}
  {{- $_ := set $config "tls-ca" (print "/etc/quorate-tls/" $v.auth.client.caFilename) }}
  {{- $_ = set $config "tls-cert" (print "/etc/quorate-tls/" $v.auth.client.certFilename) }}
  {{- $_ = set $config "tls-key" (print "/etc/quorate-tls/" $v.auth.client.certKeyFilename) }}
  {{- $_ = set $config "tls-client-auth" ($v.auth.client.enableAuthentication | ternary "required" "optional") }}
{{- else }}
  {{- if without (concat $viewers $v.admin.operators $v.admin.readers) "anybody" }}
    {{- fail "admin names a certificate, but TLS is off; set auth.client.secureTransport" }}
  {{- end }}
  {{- $_ := set $config "peer-secret" "/etc/quorate-peer/peer" }}
{{- end }}
{{- $_ := set $config "plaintext" (not (and $tls $v.auth.client.enableAuthentication $v.service.disableBaseClientPort)) }}
{{- $_ = set $config "admin-viewers" $viewers }}
{{- $_ = set $config "admin-operators" (concat $own $v.admin.operators) }}
{{- $_ = set $config "admin-readers" (or $v.disasterRecovery.enabled $v.archive.enabled | ternary (concat $own $v.admin.readers) $v.admin.readers) }}

{{- if and $v.auth.rbac.create (not $ports.etcd) }}
  {{- fail "auth.rbac.create needs the etcd port; add etcd to protocols" }}
{{- end }}
{{- if or $ports.zk (get $ports "zk-tls") }}
  {{- $_ = set $config "zk-max-conns-per-address" (int $v.maxClientCnxns) }}
  {{- $_ = set $config "zk-timeout-ms" (list 4000 (int $v.maxSessionTimeout)) }}
  {{- $_ = set $config "zk-four-letter-words" (nospace $v.fourlwCommandsWhitelist | splitList ",") }}
  {{- if $v.auth.client.enabled }}{{ $_ = set $config "zk-sasl" "/etc/quorate-sasl/jaas.conf" }}{{ end }}
{{- end }}

{{- range $key, $value := mergeOverwrite $config $v.extraConfig }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The users of ZooKeeper's SASL, as a JAAS file. */}}
{{- define "quorate.jaas" -}}
{{- $users := nospace .Values.auth.client.serverUsers | splitList "," | compact }}
{{- $passwords := splitList "," .Values.auth.client.serverPasswords | compact }}
{{- if or (not $users) (ne (len $users) (len $passwords)) }}
  {{- fail "SASL needs one password for each user; check auth.client.serverUsers and auth.client.serverPasswords" }}
{{- end -}}
Server {
  org.apache.zookeeper.server.auth.DigestLoginModule required
  {{- range $index, $user := $users }}
  user_{{ $user }}={{ index $passwords $index | trim | quote }}
  {{- end }};
};
{{- end }}

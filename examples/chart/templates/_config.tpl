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
{{- $see := $v.rights.see }}
{{- if $tls }}
  {{- $own = list ($v.rights.members | default (printf "CN=%s" (include "quorate.fullname" .))) }}
  {{- if $tls.generated }}{{ $see = append $see "CN=client" }}{{ end }}
  {{- $_ := set $config "tls-ca" (print "/etc/quorate-tls/" $v.auth.client.caFilename) }}
  {{- $_ = set $config "tls-cert" (print "/etc/quorate-tls/" $v.auth.client.certFilename) }}
  {{- $_ = set $config "tls-key" (print "/etc/quorate-tls/" $v.auth.client.certKeyFilename) }}
  {{- $_ = set $config "tls-clients" ($v.auth.client.enableAuthentication | ternary "required" "optional") }}
{{- else }}
  {{- if without (concat $see $v.rights.operate $v.rights.readAll) "anybody" }}
    {{- fail "rights names a certificate, but TLS is off; set auth.client.secureTransport" }}
  {{- end }}
  {{- $_ := set $config "peer-secret" "/etc/quorate-peer/peer" }}
{{- end }}
{{- $_ := set $config "plaintext" (not (and $tls $v.auth.client.enableAuthentication $v.service.disableBaseClientPort)) }}
{{- $_ = set $config "may-see" $see }}
{{- $_ = set $config "may-operate" (concat $own $v.rights.operate) }}
{{- $_ = set $config "may-read-all" ($v.disasterRecovery.enabled | ternary (concat $own $v.rights.readAll) $v.rights.readAll) }}

{{- if and $v.auth.rbac.create (not $ports.etcd) }}
  {{- fail "auth.rbac.create needs the etcd port; add etcd to protocols" }}
{{- end }}
{{- if or $ports.zk (get $ports "zk-tls") }}
  {{- $_ = set $config "zk-per-address" (int $v.maxClientCnxns) }}
  {{- $_ = set $config "zk-timeout-ms" (list 4000 (int $v.maxSessionTimeout)) }}
  {{- $_ = set $config "zk-words" (nospace $v.fourlwCommandsWhitelist | splitList ",") }}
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

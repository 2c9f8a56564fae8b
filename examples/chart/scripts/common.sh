# Functions that all scripts share. templates/_pods.tpl sets the variables in capitals.
set -eu

say() { echo "chart: $*" >&2; }
fail() { say "$@"; exit 1; }

# get FILTER JSON: prints a part of the JSON text.
get() { printf %s "$2" | jq -r "$1"; }

# The release's replicaCount. It is a file, so a new value restarts no pod.
replicas() { cat /etc/quorate/replicas; }

# host NODE: prints a node's DNS name. Pod 0 is node 1.
host() { echo "$FULLNAME-$(($1 - 1)).$DOMAIN"; }

if [ -n "${TLS_CA:-}" ]; then
  scheme=https
  curl_keys="--cacert $TLS_CA --cert $TLS_CERT --key $TLS_KEY"
  quorate_keys="--tls-ca $TLS_CA --tls-cert $TLS_CERT --tls-key $TLS_KEY"
else
  scheme=http curl_keys= quorate_keys=
fi

http() { curl --silent --show-error --noproxy '*' --connect-timeout 2 --max-time 10 "$@"; }

# status NODE: prints the node's status.
status() { http --fail $curl_keys "$scheme://$(host "$1"):$ADMIN_PORT/status" 2>/dev/null; }

# order NODE METHOD PATH: sends an order to the node's admin port, and logs the answer.
order() { say "$2 $3: $(http $curl_keys --request "$2" "$scheme://$(host "$1"):$ADMIN_PORT$3" 2>&1)"; }

# Prints the leader's own status. Fails if no member knows a leader.
leader_status() {
  local asked said leader
  for asked in $(seq "$(replicas)"); do
    said=$(status "$asked") && leader=$(get '.leader // empty' "$said") && [ -n "$leader" ] || continue
    said=$(status "$leader") && [ "$(get '.leader == .node' "$said")" = true ] || continue
    echo "$said"
    return
  done
  return 1
}

# patiently COMMAND...: repeats the command until it succeeds. Fails after a minute.
patiently() {
  local end=$(($(date +%s) + 60))
  until "$@"; do
    [ "$(date +%s)" -lt "$end" ] || return 1
    sleep 1
  done
}

# etcd HOST:PORT PATH OBJECT: calls etcd's JSON gateway. OBJECT is a filter for jq, so no password
# is on a command line.
etcd() { jq -n "$3" | http --fail-with-body $curl_keys --data @- "$scheme://$1/v3/$2"; }
root_login='{name: "root", password: env.ROOT_PASSWORD}'

# is_protected HOST:PORT: succeeds if etcd's authentication is on. The gateway then refuses
# certificates with a common name.
is_protected() {
  case $(etcd "$1" auth/authenticate "$root_login" 2>&1) in
    *'"token"'* | *'authentication failed'* | *CommonName*) return 0 ;;
    *) return 1 ;;
  esac
}

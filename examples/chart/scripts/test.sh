# `helm test`: checks that all members vote and are ready, and that the service answers a client.
. /etc/quorate/common.sh

all_vote() {
  leader=$(leader_status) &&
    [ "$(get "[.members[] | select(.role == \"voter\").id] | sort == [range(1; $(replicas) + 1)]" "$leader")" = true ]
}

patiently all_vote || fail "the cluster has no leader, or its voters are not nodes 1 to $(replicas); see the members' logs"
for node in $(seq "$(replicas)"); do
  http --fail-with-body $curl_keys "$scheme://$(host "$node"):$ADMIN_PORT/readyz" || fail "node $node is not ready; see its log"
done

if [ -n "${ROOT_PASSWORD:-}" ]; then
  patiently is_protected "$SERVICE:$ETCD_SERVICE_PORT" ||
    fail "etcd's port does not answer, or its authentication is off; see the members' logs"
  say "all members vote, and etcd's port requires a login"
else
  set -- --server "$SERVICE:$NATIVE_SERVICE_PORT" $quorate_keys "/quorate/helm-test/$POD"
  value=$(date +%s)
  quorate put "$@" "$value"
  [ "$(quorate get "$@")" = "$value" ] || fail "a read did not return the value that was just written; run the test again"
  quorate del "$@"
  say "all members vote, and the service accepts writes"
fi

# Runs before an upgrade or a rollback. It removes the members above the new replicaCount, WANTED,
# while their pods still run. The remaining members therefore keep a majority at every step.
. /etc/quorate/common.sh

# Removes one member. Succeeds when the leader has committed a configuration without any of them.
shrink() {
  local leader surplus last
  leader=$(leader_status) || return
  surplus=$(get "[.members[].id | select(. > $WANTED)] | max // empty" "$leader")
  if [ -n "$surplus" ]; then
    if [ "$surplus" = "$(get .node "$leader")" ]; then
      order "$surplus" POST /transfer
    else
      order "$(get .node "$leader")" DELETE "/member/$surplus"
    fi
    return 1
  fi
  last=$(get "[.epoch, .last]" "$leader")
  sleep 1
  leader=$(leader_status) && [ "$(get "$last as [\$epoch, \$last] | .epoch == \$epoch and .commit >= \$last" "$leader")" = true ]
}

# The file still has the old replicaCount. An upgrade that removes no pod must go ahead without a
# leader: it may be the repair.
if [ "$WANTED" -ge "$(replicas)" ]; then
  shrink || true
else
  patiently shrink || fail "cannot remove the members above node $WANTED, so no pod is deleted. Repair the cluster and try again"
fi

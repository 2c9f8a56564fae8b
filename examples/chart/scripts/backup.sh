# Saves one backup in /snapshots, reads it back, and keeps the newest KEEP backups of this cluster.
. /etc/quorate/common.sh

leader=$(patiently leader_status) || fail "no backup was made, because the cluster has no leader; see the members' logs"
exec quorate snapshot save --to /snapshots --keep "$KEEP" --admin "$(host "$(get .node "$leader")"):$ADMIN_PORT" $quorate_keys

# Follows the log into ARCHIVE. It finds the members that join later by itself.
. /etc/quorate/common.sh

members=$(for node in $(seq "$(replicas)"); do echo "$(host "$node"):$ADMIN_PORT"; done)
exec quorate archive follow "$ARCHIVE" ${KEY_FILE:+--key-file "$KEY_FILE"} --retention "$RETENTION" \
  --snapshot-interval "$SNAPSHOT_INTERVAL" --metrics 0.0.0.0:7480 $(printf ' --admin %s' $members) $quorate_keys

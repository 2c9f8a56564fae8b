# The command of a member's container. It prepares an empty volume, starts the server, and makes the
# node a voter.
#
# An empty volume either founds the cluster or joins it. The ConfigMap FULLNAME-founders records the
# one volume with which each founder may found the cluster. That record outlives all volumes, so a
# lost volume can never found a second cluster. A volume that joins is a new incarnation of its
# node. It has no vote until a majority has committed its promotion.
. /etc/quorate/common.sh
trap 'exit 1' TERM # Process 1 ignores signals that it does not handle.

node=$((${POD##*-} + 1))
volume=/var/lib/quorate
settings="--config /etc/quorate/quorate.toml --node $node"

# record [CURL-ARGUMENTS]: reads or changes the record of the founders.
record() {
  local account=/var/run/secrets/kubernetes.io/serviceaccount
  local api="https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api/v1"
  echo "Authorization: Bearer $(cat $account/token)" | http --fail --cacert $account/ca.crt --header @- "$@" \
    "$api/namespaces/$(cat $account/namespace)/configmaps/$FULLNAME-founders"
}

# Sets `cluster` and `founders`, which is 0 for a node that joins. Fails if the node must wait.
decide() {
  local said claim
  if said=$(leader_status); then
    cluster=$(get .cluster "$said") founders=0
    return
  fi
  said=$(record) || { say "cannot read the ConfigMap $FULLNAME-founders; check the pod's access to the API server"; return 1; }
  cluster=$(get .metadata.uid "$said" | tr -d -)
  founders=$(get ".data.count // $(replicas)" "$said")
  if [ "$node" -gt "$founders" ] || [ "$(get ".data.node$node // \"$ticket\"" "$said")" != "$ticket" ]; then
    say "this volume is empty, and waits for a leader to join. If most volumes are lost, restore a backup (docs/helm.md)"
    return 1
  fi
  # The resourceVersion makes the change fail if another pod was faster, so all founders agree on
  # their number.
  claim=$(get "{metadata: {resourceVersion: .metadata.resourceVersion}, data: {count: \"$founders\", node$node: \"$ticket\"}}" \
    "$said") || return
  record --request PATCH --header 'Content-Type: application/merge-patch+json' --data "$claim" >/dev/null ||
    { say "the ConfigMap $FULLNAME-founders was not changed; trying again. After error 409, another pod was faster"; return 1; }
}

# Makes the data directory under another name, so that an interrupted attempt can simply be
# repeated.
prepare() {
  # The ticket names this volume in the record until the directory is complete.
  [ -s $volume/ticket ] || { cat /proc/sys/kernel/random/uuid >$volume/ticket; sync $volume/ticket $volume; }
  ticket=$(cat $volume/ticket)
  until decide; do sleep 2; done
  rm -rf $volume/data.new
  set -- $settings --data $volume/data.new --cluster "$cluster"
  for founder in $(seq "$founders"); do set -- "$@" --members "$founder=$(host "$founder"):$PEER_PORT"; done
  if [ "$founders" = 0 ]; then
    echo "$cluster" >$volume/joining
    sync $volume/joining
    quorate format --join "$@" >/dev/null
    say "node $node joins cluster $cluster with a new data directory"
  elif [ -n "${SNAPSHOT:-}" ]; then
    quorate snapshot restore "$SNAPSHOT" "$@"
  else
    quorate format "$@"
  fi
  mv $volume/data.new $volume/data
  sync $volume
}

# Compares this node's status with the leader's. Only a leader that is as recent as this node can
# show that it was removed.
POSITION='
  . as [$own, $leader]
  | ($leader.members | map(select(.id == $own.node and (.incarnation // $own.incarnation) == $own.incarnation))[0]) as $me
  | if $leader.cluster != $own.cluster then "foreign"
    elif $leader.epoch < $own.epoch then "unknown"
    elif $me then $me.role
    elif $own.members == [] then "new"
    else "removed" end'

# Takes one step towards a vote. Succeeds when nothing is left to do.
advance() {
  local own leader
  own=$(status "$node") && leader=$(leader_status) || return
  case $(get "$POSITION" "[$own, $leader]") in
    voter) return 0 ;;
    new)
      order "$(get .node "$leader")" POST \
        "/member/$node?role=learner&address=$(host "$node"):$PEER_PORT&incarnation=$(get .incarnation "$own")" ;;
    learner) order "$(get .node "$leader")" POST "/member/$node?role=voter" ;;
    removed)
      say "the cluster has removed the member on this volume; the container restarts and joins with a new data directory"
      touch $volume/data/removed
      kill 1
      exit ;;
    foreign) say "this volume belongs to another cluster than the leader's; if you do not need its data, delete its claim" ;;
  esac
  return 1
}

# Enables etcd's authentication, unless it is on. An earlier attempt may have done some of the
# steps.
protect() {
  local at="$(host "$node"):$ETCD_PORT"
  is_protected "$at" && return
  etcd "$at" auth/user/add "$root_login"
  etcd "$at" auth/role/add '{name: "root"}'
  etcd "$at" auth/user/grant '{user: "root", role: "root"}'
  etcd "$at" auth/enable '{}' && say "etcd's authentication is enabled"
}

# This ends once the node votes. A member that is removed later stays out until its container starts
# again.
settle() {
  until advance; do sleep 1; done
  say "node $node is a voter"
  rm -rf $volume/data.removed $volume/joining
  [ -z "${ROOT_PASSWORD:-}" ] || until protect >/dev/null; do sleep 1; done
}

if [ -e $volume/data/removed ]; then
  rm -rf $volume/data.removed
  mv $volume/data $volume/data.removed
fi
[ -d $volume/data ] || prepare
rm -f $volume/ticket
sync $volume
# The other pods confirm the members' keys to a joining node. The node trusts their addresses only
# until it has joined.
if [ -s $volume/joining ]; then
  settings="$settings --cluster $(cat $volume/joining)"
  for peer in $(seq $(($(replicas) > node ? $(replicas) : node))); do
    settings="$settings --members $peer=$(host "$peer"):$PEER_PORT"
  done
fi
settle &
# The server becomes process 1 and receives the kubelet's TERM. A leader then hands over before it
# stops.
exec quorate serve $settings --data $volume/data

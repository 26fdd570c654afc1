#!/bin/bash
# Replaces the outdated pods of RELEASE, each once every quorum can spare it. /tmp/ready exists while
# all pods are up to date and ready.
#
# The StatefulSet controller cannot do this. With parallel pod management it ignores unready pods
# that have lower ordinals, and with ordered management a new cluster never gets its quorum.
set -uo pipefail

account=/var/run/secrets/kubernetes.io/serviceaccount
namespace=$(cat $account/namespace)
host=$KUBERNETES_SERVICE_HOST
[[ $host == *:* ]] && host="[$host]"

api() {
  curl --silent --show-error --fail --globoff --max-time 30 --cacert $account/ca.crt \
    --header @- --header "Content-Type: application/json" \
    "https://$host:$KUBERNETES_SERVICE_PORT/$1/namespaces/$namespace/$2" "${@:3}" \
    <<<"Authorization: Bearer $(cat $account/token)"
}

# Prints the next action for a role: done, wait REASON, or an action followed by a pod and its UID.
plan() {
  local label=app.kubernetes.io
  local query="labelSelector=$label/name=tinykv,$label/instance=$RELEASE,$label/component=$1"

  # The pods come first, so that none is newer than its StatefulSet.
  { api api/v1 "pods?$query" && api apis/apps/v1 "statefulsets?$query"; } | jq --raw-output --slurp '
    .[1].items as $sets
    | ($sets | map(.spec.replicas) | add) as $replicas
    | [.[0].items[] | .metadata as $pod | ($pod.name | split("-") | last | tonumber) as $ordinal | {
        name: $pod.name,
        id: "\($pod.name) \($pod.uid)",
        $ordinal,
        stopping: ($pod.deletionTimestamp != null),
        running: any(.status.containerStatuses[]?; .state.running),
        ready: any(.status.conditions[]?; .type == "Ready" and .status == "True"),
        outdated: any($sets[]; "\(.metadata.name)-\($ordinal)" == $pod.name
          and .status.updateRevision != $pod.labels["controller-revision-hash"]
          and $ordinal >= (.metadata.annotations["tinykv/partition"] | tonumber))
      }]
    | (map(select(.outdated and (.stopping | not))) | min_by([.running, .ready, -.ordinal])) as $next
    | map(select(.name != $next.name and (.ready | not)).name) as $unready

    | if any($sets[]; .status.observedGeneration != .metadata.generation) or length != $replicas then
        "wait the StatefulSet is changing"
      elif $next and (($next.running and any(.ready)) | not) then "delete \($next.id)"
      elif any(.stopping) then "wait a pod is stopping"
      elif $next and ($next.ready | not) and $unready != [] then "check-delete \($next.id)"
      elif $unready != [] then "wait not ready: \($unready | join(", "))"
      elif $next == null then "done"
      elif $replicas < 3 or ($next.ready | not) then "delete \($next.id)"
      else "check-evict \($next.id)" end'
}

# Takes one step for a role, and prints it. Succeeds only if nothing is left to do.
step() {
  local next action pod uid verdict
  next=$(plan "$1") || return
  read -r action pod uid <<<"$next"
  case $action in
    "done") return ;;
    "wait") echo "$1: ${next#wait }" && return 1 ;;
  esac

  if [[ $action == check-* ]] &&
    ! verdict=$(tinykv ok-to-stop --timeout 1m --host "$pod" -o json 2>&1); then
    echo "$verdict"
    return 1
  fi

  # An eviction also obeys the disruption budget, which excludes a concurrent drain.
  echo "replacing $pod"
  local options="{\"preconditions\": {\"uid\": \"$uid\"}}"
  if [[ $action == *-evict ]]; then
    api api/v1 "pods/$pod/eviction" --output /dev/null --data "{\"apiVersion\": \"policy/v1\",
      \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$pod\"}, \"deleteOptions\": $options}"
  else
    api api/v1 "pods/$pod" --output /dev/null --request DELETE --data "$options"
  fi
  return 1
}

previous=
while sleep 5; do
  if report=$(step scheduler; status=$?; step store && exit $status); then
    report="all pods are up to date and ready"
    touch /tmp/ready
  else
    rm -f /tmp/ready
  fi
  [[ $report == "$previous" ]] || echo "$report"
  previous=$report
done

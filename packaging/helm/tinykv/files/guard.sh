#!/bin/bash
# Fails an upgrade or a rollback that would delete the pod of a store or of a scheduler member.
# SCHEDULERS and STORES list the pods that will remain.
set -euo pipefail

list_addresses() {
  case $1 in
    scheduler) tinykv scheduler -o plain | cut -f 3 ;;
    store) tinykv stores -o plain | awk -F '\t' '$3 != "tombstone" { print $2 }' ;;
  esac
}

resolves() {
  getent hosts "$1" >/dev/null
}

# Prints the number of pods behind a Service. Fails if the resolver does not work.
count_pods() {
  local records

  # getent reports a failed query like an empty Service. Repeat the query, and check each time
  # that a Service with a virtual IP address resolves.
  for _ in 1 2 3; do
    if records=$(getent hosts "$1"); then
      wc -l <<<"$records"
      return
    fi
    resolves "$NAME.$DOMAIN" || resolves "kubernetes.default.svc.${DOMAIN#*.svc.}" || return
  done
  echo 0
}

check() {
  local role=$1 kept=$2 service="$NAME-$1.$DOMAIN" addresses address pod others

  # An upgrade must be able to repair a cluster that is down, as long as it deletes no pods.
  if ! addresses=$(list_addresses "$role"); then
    if ! others=$(count_pods "$service"); then
      echo "cannot check the $role pods: neither the cluster nor DNS responds; repair DNS, and retry"
      exit 1
    fi
    # A pending pod has no address, so it must not make up for a running pod that would be deleted.
    for pod in $kept; do
      if resolves "$pod.$service"; then others=$((others - 1)); fi
    done
    ((others <= 0)) && return
    echo "cannot delete a $role pod while the cluster does not respond"
    exit 1
  fi

  for address in $addresses; do
    pod=${address%%.*}
    if [[ $address == *".$service:"* && " $kept" != *" $pod "* ]]; then
      echo "cannot delete the pod $pod: first remove its $role from the cluster"
      exit 1
    fi
  done
}

check scheduler "$SCHEDULERS"
check store "$STORES"

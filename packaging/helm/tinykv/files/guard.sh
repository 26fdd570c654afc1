#!/bin/bash
# Fails an upgrade or a rollback that would delete the pod of a store or of a scheduler member.
# SCHEDULERS and STORES list the pods that will remain.
set -euo pipefail

list_addresses() {
  case $1 in
    scheduler) tinykv scheduler -o plain | cut -f 3 ;;
    store) tinykv stores -o plain | awk -F '\t' '$3 != "gone" { print $2 }' ;;
  esac
}

check() {
  local role=$1 kept=$2 service="$NAME-$1.$DOMAIN" addresses address pod

  # An upgrade must be able to repair a cluster that is down, as long as it deletes no pods.
  if ! addresses=$(list_addresses "$role"); then
    (($(getent hosts "$service" | wc -l) <= $(wc -w <<<"$kept"))) && return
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

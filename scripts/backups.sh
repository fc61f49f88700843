#!/usr/bin/env bash
# Lists the backups of a release of charts/conclave, or reads one back in full. It runs conclavectl in a temporary Pod with
# the location, credentials and key of the release's backup Job, and needs no running member. Needs jq.
#
#   scripts/backups.sh demo-conclave list
#   scripts/backups.sh demo-conclave verify NAME
set -euo pipefail

kubectl=(kubectl)
if [[ ${1:-} == --namespace=* ]]; then
  kubectl+=("$1")
  shift
fi
# Without a name, conclavectl would verify the newest backup, and an empty `restore.backup` would then restore nothing.
if ! [[ ($# == 2 && $2 == list) || ($# == 3 && $2 == verify && $3 == [!-]*) ]]; then
  echo "backups: usage: scripts/backups.sh [--namespace=NAME] CLUSTER {list | verify BACKUP}" >&2
  exit 1
fi
cluster=$1
shift

# The Job's last container prunes. Apart from its --keep flags, it has all that a reader needs.
manifest=$(
  "${kubectl[@]}" get cronjob "$cluster-backup" --output=json | jq --arg prefix "$cluster-backups-" --args '
    .spec.jobTemplate.spec.template + {apiVersion: "v1", kind: "Pod"}
    | .metadata.generateName = $prefix
    | del(.spec.initContainers)
    | .spec.containers[0] |= . + {
        name: "backups",
        command: (["conclavectl", "backup"] + $ARGS.positional),
        args: (.args | map(select(startswith("--keep-") | not)))
      }' "$@"
)
pod=$("${kubectl[@]}" create --filename=- --output=name <<<"$manifest")
echo "backups: waiting for $pod" >&2

# Attaching would miss the first lines of output, so the log is read at the end. If the wait fails, the Pod stays.
exit_code='{.status.containerStatuses[?(@.name=="backups")].state.terminated.exitCode}'
"${kubectl[@]}" wait "$pod" --for="jsonpath=$exit_code" --timeout=30m >/dev/null
"${kubectl[@]}" logs "$pod" --container=backups
status=$("${kubectl[@]}" get "$pod" --output="jsonpath=$exit_code")
"${kubectl[@]}" delete "$pod" >&2
exit "$status"

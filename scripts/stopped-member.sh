#!/usr/bin/env bash
# Runs conclavectl on the volume of a stopped member of charts/conclave, in a temporary Pod with the member's image,
# user and scheduling rules. The script adds --data-dir.
#
#   scripts/stopped-member.sh demo-conclave-2 recover --new-cluster
set -euo pipefail

fail() {
  echo "stopped-member: $*" >&2
  exit 1
}

kubectl=(kubectl)
if [[ ${1:-} == --namespace=* ]]; then
  kubectl+=("$1")
  shift
fi
[[ $# -ge 2 && $1 == [a-z]*-[0-9] ]] || fail "usage: scripts/stopped-member.sh [--namespace=NAME] MEMBER ARGUMENT..."
member=$1
cluster=${member%-*}
shift

# Prints a field of the members' Pod specification, or null. Lists and objects are JSON.
setting() {
  local value
  value=$("${kubectl[@]}" get statefulset "$cluster" --output="jsonpath={.spec.template.spec.$1}") || return
  echo "${value:-null}"
}

image=$(setting 'containers[0].image')
"${kubectl[@]}" get persistentvolumeclaim "data-$member" >/dev/null
running=$("${kubectl[@]}" get pod "$member" --ignore-not-found --output=name)
[ -z "$running" ] || fail "$member still has a Pod. Run 'kubectl scale statefulset $cluster --replicas=0', and wait until it is gone"

pod=$member-stopped
overrides=$(
  cat <<JSON
{"spec": {
  "automountServiceAccountToken": false,
  "enableServiceLinks": false,
  "securityContext": $(setting securityContext),
  "imagePullSecrets": $(setting imagePullSecrets),
  "nodeSelector": $(setting nodeSelector),
  "tolerations": $(setting tolerations),
  "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data-$member"}}],
  "containers": [{
    "name": "$pod",
    "securityContext": $(setting 'containers[0].securityContext'),
    "resources": $(setting 'containers[0].resources'),
    "volumeMounts": [{"name": "data", "mountPath": "/var/lib/conclave"}]
  }]
}}
JSON
)
"${kubectl[@]}" run "$pod" --image="$image" --image-pull-policy=IfNotPresent --restart=Never \
  --override-type=strategic --overrides="$overrides" --command -- conclavectl "$@" --data-dir=/var/lib/conclave/data >&2

# Attaching would miss the first lines of output, so the log is read at the end. If the wait fails, the Pod stays.
exit_code='{.status.containerStatuses[0].state.terminated.exitCode}'
"${kubectl[@]}" wait "pod/$pod" --for="jsonpath=$exit_code" --timeout=30m >/dev/null
"${kubectl[@]}" logs "$pod"
status=$("${kubectl[@]}" get pod "$pod" --output="jsonpath=$exit_code")
"${kubectl[@]}" delete pod "$pod" >&2
exit "$status"

#!/usr/bin/env bash
# Runs the outside judges of tests/judges on real members: etcd's history checker, and then Kubernetes' storage tests.
# PART=etcd or PART=kubernetes selects one, which receives the arguments. CONCLAVE_BIN names another server to judge.
set -euo pipefail
cd "$(dirname "$0")/.."
[[ ${PART:-} =~ ^(etcd|kubernetes)?$ ]] || { echo "judges: PART must be etcd or kubernetes, not $PART" >&2; exit 2; }

if [ -z "${CONCLAVE_BIN:-}" ]; then
  . scripts/env.sh
  cargo build --quiet --locked --workspace --bin conclave
fi
server=$(realpath "${CONCLAVE_BIN:-${CARGO_TARGET_DIR:-target}/debug/conclave}")
PATH=$(dirname "$(scripts/setup.sh oracle)"):$PATH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cd tests/judges
# With this and -trimpath, the builds share their cache with `make lint`.
export CGO_ENABLED=0

judge_etcd() {
  go list -m go.etcd.io/etcd/tests/v3 &&
    go build -trimpath -ldflags=-s -o "$work/etcd" ./etcd &&
    "$work/etcd" -server="$server" -rounds="${ROUNDS:-3}" "$@"
}

judge_kubernetes() {
  local members status=0
  go list -m k8s.io/apiserver &&
    go test -c -trimpath -ldflags=-s -vet=off -o "$work/kubernetes" ./kubernetes || return

  for members in 1 3; do
    "$work/kubernetes" -server="$server" -members="$members" -test.v -test.parallel=4 -test.timeout=30m "$@" >"$work/log" 2>&1 ||
      { status=1; grep -avE '^=== |--- PASS: |feature_gate.go' "$work/log"; }
    summarize_go_tests "members=$members" <"$work/log"
  done
  return "$status"
}

# Prints a line for each storage test and planted defect, and counts the cases inside the storage tests.
summarize_go_tests() {
  awk -v cluster="$1" '
    /^left out: |tests run, in/ { print }
    /^    --- PASS: / { print "step passed:", cluster, $3, $4 }
    /^(    )?--- FAIL: / { print "FAILED:", cluster, $3, $4 }
    /^         *--- / { cases[$2]++ }
    END { printf "%s: %d cases passed, %d failed, %d skipped by their own test\n", cluster, cases["PASS:"], cases["FAIL:"], cases["SKIP:"] }'
}

status=0
[ "${PART:-}" = kubernetes ] || judge_etcd "$@" || status=1
[ "${PART:-}" = etcd ] || judge_kubernetes "$@" || status=1
exit "$status"

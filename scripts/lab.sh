#!/usr/bin/env bash
# A real Kubernetes of three nodes for as long as a command runs: `make lab` runs the operator's trials in it, and
# `scripts/lab.sh bash` gives a shell with kubectl. Nothing is pulled from a registry, and nothing is left behind.
# `scripts/lab.sh lab --only loss` runs one part of the trials.
# tests/lab/README.md lists the LAB_* variables.
set -euo pipefail
cd "$(dirname "$0")/.."

skip() {
  echo "skipped: no $1"
  if [ -n "${CONCLAVE_SKIPS:-}" ]; then echo "skipped: no $1" >>"$CONCLAVE_SKIPS"; fi
  exit 0
}
[ "$(id -u)" = 0 ] || skip "root: the operator is not tested on Kubernetes"
unshare --net --mount --pid --fork true 2>/dev/null || skip "namespaces: the operator is not tested on Kubernetes"

if [ $# = 0 ]; then
  scripts/lab.sh lab
  LAB_FAMILY=ipv6 exec scripts/lab.sh lab --only production --scenarios ipv6
fi

scripts/setup.sh lab
LAB_BIN=$(scripts/kubernetes.sh lab)
peers=$(scripts/peers.sh)
helm=$(scripts/setup.sh helm)
# Only one part draws what a Prometheus was told.
watchers=
if [[ "$*" == *watched* || ($1 = lab && "$*" != *--only*) ]]; then
  watchers=$(scripts/setup.sh pictures):$(scripts/setup.sh prometheus):
fi
programs=${LAB_PROGRAMS:-}
if [ -z "$programs" ]; then
  . scripts/env.sh
  target=${CARGO_TARGET_DIR:-target}
  programs=$target/${LAB_PROFILE:-debug}
  product=(conclave conclavectl conclave-operator kubectl-conclave)
  if [ "${LAB_PROFILE:-debug}" = debug ]; then
    scripts/static-ctl.sh "$programs" cargo build --quiet --locked --workspace "${product[@]/#/--bin=}" --bin lab
  else
    # A build of the whole workspace would give the programs the simulator's tokio.
    PROFILE=release scripts/build.sh "${product[@]}" >/dev/null
    cargo build --quiet --locked --workspace --bin lab
    cp --remove-destination "$target/debug/lab" "$programs"
  fi
fi

# Short: sockets have their paths in it.
LAB_STATE=$(mktemp -d /tmp/lab.XXXX)
clean() {
  local status=$?
  # Control groups are the machine's, not the namespace's.
  find /sys/fs/cgroup -depth -type d -path "*/conclave-$(basename "$LAB_STATE")*" -exec rmdir {} + 2>/dev/null || true
  if [ "$status" = 0 ] && [ -z "${LAB_KEEP:-}" ]; then rm -rf "$LAB_STATE"; else echo "lab: logs are in $LAB_STATE/logs" >&2; fi
}
trap clean EXIT
mkdir -p "$LAB_STATE/images"
tests/lab/pause.sh "$LAB_STATE/images/pause.tar"
tests/lab/example.sh "$LAB_STATE/images/example.tar" docker.io/lab/example:1 "$programs/conclavectl" "$peers"/{etcd,etcdctl}
# It has the name of the examples' image, so that they run unchanged.
tests/lab/example.sh "$LAB_STATE/images/python.tar" docker.io/library/python:3.15-alpine
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
scripts/image.sh "$LAB_STATE/images/conclave.tar" "ghcr.io/conclave-dev/conclave:$version" "$programs"
arguments=$*
runs() {
  [[ $arguments == *"$1"* || ($arguments == *production* && $arguments != *--scenarios*) || ("$arguments " == "lab "* && $arguments != *--only*) ]]
}
if runs curator; then tests/lab/curator.sh "$LAB_STATE/images/curator.tar"; fi
if runs upgrade || runs finalize || runs no-zones; then
  commit=$(scripts/release-commit.sh latest)
  released=${LAB_RELEASED:-$(scripts/released.sh "$commit")}
  tag=$(git show "$commit:charts/conclave-cluster/Chart.yaml" | sed -n 's/^appVersion: //p' | tr -d '"')
  scripts/image.sh "$LAB_STATE/images/$commit.tar" "localhost/released-$commit:$tag" "$released"
fi

programs=$(realpath "$programs")
export LAB_STATE LAB_BIN CONCLAVE_BIN=$programs/conclave PATH=$programs:$PWD/tests/lab/bin:$peers:$(dirname "$helm"):$watchers$PATH
unshare --net --mount --pid --fork --kill-child --mount-proc tests/lab/inside.sh "$@"

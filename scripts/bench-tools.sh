#!/usr/bin/env bash
# Builds etcd's `benchmark` tool and tests/slow-sync, once, into the user's cache, and prints their directory.
set -euo pipefail
cd "$(dirname "$0")/.."

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
out=$cache/bench-tools-$(cat scripts/bench-tools.sh tests/peers/go.mod tests/slow-sync/* | sha256sum | cut -c1-16)
export CGO_ENABLED=0

mkdir -p "$out"
exec 9>"$out.lock"
flock 9
if ! [ -e "$out/complete" ]; then
  go=$(scripts/setup.sh oracle)
  "$go" build -C tests/slow-sync -trimpath -o "$out/slow-sync"
  # `go install` rejects etcd's module, which has replace directives. Use the versions that the etcd server is built from.
  cp tests/peers/go.{mod,sum} "$out"
  version=$("$go" list -C "$out" -m -f '{{.Version}}' go.etcd.io/etcd/server/v3)
  "$go" mod edit -C "$out" -require "go.etcd.io/etcd/v3@$version"
  "$go" build -C "$out" -mod=mod -trimpath go.etcd.io/etcd/v3/tools/benchmark
  touch "$out/complete"
fi >&2
echo "$out"

#!/usr/bin/env bash
# Builds conclave and conclavectl of the released commit from git history, once, and prints their directory.
# With the argument `conclave-operator`, builds the operator too.
set -euo pipefail
cd "$(dirname "$0")/.."

commit=d9c8979
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
out=$cache/released-$commit${1:+-$1}
programs=(conclave conclavectl "$@")
if [ ! -x "$out/conclave" ]; then
  if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "released: commit $commit is not in this clone; run 'git fetch --unshallow' or set CONCLAVE_RELEASED_BIN" >&2
    exit 1
  fi
  mkdir -p "$cache"
  work=$(mktemp -d "$cache/released-build.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  mkdir "$work/source" "$work/bin"
  git archive "$commit" | tar -x -C "$work/source"
  echo "released: building $commit (once; kept in $out)" >&2
  (
    cd "$work/source"
    # The release may use another version of RocksDB than this checkout.
    rocksdb=$(scripts/rocksdb.sh)
    ROCKSDB_LIB_DIR=$rocksdb ROCKSDB_STATIC=1 CARGO_TARGET_DIR=$work/target \
      cargo build --quiet --locked -p conclave-server -p conclavectl ${1:+-p "$1"} "${programs[@]/#/--bin=}" >&2
  )
  cp "${programs[@]/#/$work/target/debug/}" "$work/bin"
  # A concurrent build may have finished first.
  mv -T "$work/bin" "$out" 2>/dev/null || [ -x "$out/conclave" ]
fi
echo "$out"

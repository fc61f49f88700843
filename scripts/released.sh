#!/usr/bin/env bash
# Builds the programs of a released commit from git history, once, and prints their directory.
# Usage: released.sh [--release] VERSION | first | latest | COMMIT
# They are development builds, unless --release asks for optimized ones.
set -euo pipefail
cd "$(dirname "$0")/.."

profile=debug
[ "${1:-}" != --release ] || { profile=release && shift; }
commit=$(scripts/release-commit.sh "$@")
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
out=$cache/released-$commit
programs=(conclave conclavectl conclave-operator)
[ "$profile" = debug ] || { out+=-$profile && programs=(conclave conclavectl); }

rocksdb_version() { grep -A 1 -x 'name = "librocksdb-sys"' "$1"; }

# Tests that run in parallel ask for the same release. One builds it, and the others wait.
mkdir -p "$cache"
exec 9>"$out.lock"
flock 9

if [ ! -x "$out/${programs[-1]}" ]; then
  if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "released: commit $commit is not in this clone; run 'git fetch --unshallow'" >&2
    exit 1
  fi
  work=$(mktemp -d "$cache/released-build.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  mkdir "$work/source" "$work/bin"
  git archive "$commit" | tar -x -C "$work/source"
  echo "released: building $commit (once; kept in $out)" >&2

  # The release may use another version of RocksDB than this checkout.
  if [ "$(rocksdb_version Cargo.lock)" = "$(rocksdb_version "$work/source/Cargo.lock")" ]; then
    . scripts/env.sh >&2
  else
    ROCKSDB_LIB_DIR=$("$work/source/scripts/rocksdb.sh")
    export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
  fi
  (
    cd "$work/source"
    export CARGO_TARGET_DIR=$work/target CARGO_INCREMENTAL=0
    if [ "$profile" = release ]; then
      # Benchmarks compare with this build, so it must omit the simulator's flag too.
      RUSTFLAGS=${RUSTFLAGS:-}
      RUSTFLAGS=${RUSTFLAGS//--cfg?tokio_unstable/} PROFILE=release scripts/build.sh "${programs[@]}"
    else
      # Tests with timeouts may run beside this build.
      nice cargo build --quiet --locked -p conclave-server -p conclavectl -p conclave-operator "${programs[@]/#/--bin=}"
    fi >&2
  )
  cp "${programs[@]/#/$work/target/$profile/}" "$work/bin"
  # The last program marks the directory as complete.
  mkdir -p "$out"
  mv "${programs[@]/#/$work/bin/}" "$out"
fi
echo "$out"

#!/usr/bin/env bash
# The tests of the rooms that have threads, under the compiler's sanitizers: `thread`, `address`, or one after the other.
#
# All that is Rust is watched, the standard library too. RocksDB, from the cache, is built without them: what it allocates,
# frees and copies is seen, its atomics are not, so what the thread sanitizer says of its insides is left out.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/setup.sh sanitize
. scripts/env.sh
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
# The compiler that ships has them too, behind this switch.
export RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$cache/sanitize-target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_OPT_LEVEL=0
export TSAN_OPTIONS="suppressions=$PWD/tests/thread-sanitizer.supp" RUST_MIN_STACK=$((16 << 20))
# The tests to run in each crate. The upper crates use threads throughout, so all their tests run.
with_threads=(node: api: server: storage:{fs::removal,engine::tests::value_cache} state:watch::tests::queues replica:throttle::
  disk:tests::{replace,empty_ranges})
[ $# -gt 0 ] || set -- thread address
for sanitizer; do
  programs=$(RUSTFLAGS=-Zsanitizer=$sanitizer cargo test --quiet --locked -Zbuild-std --target "$(rustc --print host-tuple)" \
    --package=conclave-{storage,disk,state,replica,node,api,server} --lib --no-run --message-format=json-render-diagnostics |
    sed -nE 's/.*"executable":"([^"]+)".*/\1/p')
  for selection in "${with_threads[@]}"; do
    crate=${selection%%:*} filter=${selection#*:}
    program=$(grep "/conclave_$crate-" <<<"$programs")
    # A filter that a rename has outdated would select nothing, and pass.
    [[ $("$program" --list "$filter") == *": test"* ]] || { echo "no test of $crate matches '$filter'" >&2; exit 1; }
    env --chdir="$([ "$crate" = server ] || echo crates/)$crate" "$program" --quiet "$filter"
  done
  echo "the $sanitizer sanitizer found nothing"
done

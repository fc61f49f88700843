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
with_threads=(tests::{threads,mailboxes,data_dir,waiting,lanes} snapshot::pipe peer::tests::{sockets,snapshots} throttle:: fs::removal
  watch::tests::queues tests::{services,wait_queue,audited} http:: tests::{replace,value_cache})
[ $# -gt 0 ] || set -- thread address
for sanitizer; do
  RUSTFLAGS=-Zsanitizer=$sanitizer cargo test --quiet --locked -Zbuild-std --target "$(rustc --print host-tuple)" \
    --package=conclave-{storage,disk,state,replica,node,api,server} --lib -- "${with_threads[@]}"
  echo "the $sanitizer sanitizer found nothing"
done

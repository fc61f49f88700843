#!/usr/bin/env bash
# Runs one benchmark against a release build: `scripts/measure.sh bench --only get --rounds 1`.
# See docs/benchmarking.md.
set -euo pipefail
cd "$(dirname "$0")/.."
program=${1:?which program?}
shift
# Only the measured server needs RocksDB as a release compiles it.
[[ -n ${CONCLAVE_BIN:-} && -n ${CONCLAVECTL_BIN:-} ]] || export CONCLAVE_ROCKSDB=source
. scripts/env.sh
. scripts/env-oracle.sh
# Named, or the program would ask cargo for one of the two, and wait minutes for another build of it.
[[ -n ${CONCLAVE_BIN:-} && -n ${CONCLAVECTL_BIN:-} ]] || built=$(scripts/build.sh)
export CONCLAVE_BIN=${CONCLAVE_BIN:-$built} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-${built}ctl}
case $program in
  profile) scripts/setup.sh perf ;;
esac
case $program in
  console) exec scripts/console.sh scale "$@" ;;
  # Their load comes from the generator in Go, or is light, so the build that the tests have will do.
  bench | publish | agents | profile | changes | discovery | follow | leases | size | takeover) exec scripts/proof.sh bench "$program" "$@" ;;
esac
# These generate their own load. A release build of them would compile the server's crates again, with other features.
optimized=(--config=profile.dev.package.conclave-{client,tests,test-tools}.opt-level=1)
cargo build --locked --workspace "${optimized[@]}" --bin bench
exec "${CARGO_TARGET_DIR:-target}/debug/bench" "$program" "$@"

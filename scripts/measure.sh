#!/usr/bin/env bash
# Runs one benchmark against a release build: `scripts/measure.sh bench --only get --rounds 1`.
# See docs/internals/benchmarking.md.
set -euo pipefail
cd "$(dirname "$0")/.."
program=${1:?which program?}
shift
# Only the measured server needs RocksDB as a release compiles it.
[[ -n ${CONCLAVE_BIN:-} && -n ${CONCLAVECTL_BIN:-} ]] || export CONCLAVE_ROCKSDB=source
. scripts/env.sh
. scripts/env-oracle.sh
# All are named, or the benchmark would ask cargo for one of them, and wait minutes for another build of it.
missing=()
[[ -n ${CONCLAVE_BIN:-} && -n ${CONCLAVECTL_BIN:-} ]] || missing=(conclave conclavectl)
[[ -n ${CONCLAVE_LOADS_BIN:-} ]] || missing+=(conclave-loads)
((${#missing[@]} == 0)) || built=$(scripts/build.sh "${missing[@]}")
export CONCLAVE_BIN=${CONCLAVE_BIN:-$built} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-${built}ctl}
export CONCLAVE_LOADS_BIN=${CONCLAVE_LOADS_BIN:-$built-loads}
case $program in
  profile) scripts/setup.sh perf ;;
esac
case $program in
  console) exec scripts/console.sh scale "$@" ;;
  # Their load comes from other programs, or is light, so the build that the tests have will do.
  bench | publish | jobs | deployment | sessions | agents | profile | changes | discovery | follow | leases | size | takeover) exec scripts/proof.sh bench "$program" "$@" ;;
esac
# These generate their own load. A release build of them would compile the server's crates again, with other features.
optimized=(--config=profile.dev.package.conclave-{client,tests,test-tools}.opt-level=1)
cargo build --locked --workspace "${optimized[@]}" --bin bench
exec "${CARGO_TARGET_DIR:-target}/debug/bench" "$program" "$@"

#!/usr/bin/env bash
# Runs one benchmark against a release build: `scripts/measure.sh bench --only get --rounds 1`.
# See docs/benchmarking.md.
set -euo pipefail
cd "$(dirname "$0")/.."
program=${1:?which program?}
shift
. scripts/env-oracle.sh
# Named, or the program would ask cargo for one of the two, and wait minutes for another build of it.
built=$(CONCLAVE_ROCKSDB=source scripts/build.sh)
export CONCLAVE_BIN=${CONCLAVE_BIN:-$built} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-${built}ctl}
case $program in
  profile) scripts/setup.sh perf ;;
esac
case $program in
  console) exec scripts/console.sh scale "$@" ;;
  # Their load comes from the generator in Go, or is light, so the build that the tests have will do.
  bench | publish | agents | profile | changes | discovery | leases | size) exec scripts/proof.sh bench "$program" "$@" ;;
esac
CONCLAVE_ROCKSDB=source scripts/build.sh bench >/dev/null
exec "$(dirname "$built")/bench" "$program" "$@"

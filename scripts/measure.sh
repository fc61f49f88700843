#!/usr/bin/env bash
# Runs one benchmark against a release build: `scripts/measure.sh bench --only get --rounds 1`.
# See docs/benchmarking.md.
set -euo pipefail
cd "$(dirname "$0")/.."
program=${1:?which program?}
shift
. scripts/env.sh
. scripts/env-oracle.sh
# Named, or the program would ask cargo for one of the two, and wait minutes for another build of it.
built=$(scripts/build.sh)
export CONCLAVE_BIN=${CONCLAVE_BIN:-$built} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-${built}ctl}
case $program in
  profile) scripts/setup.sh perf ;;
esac
case $program in
  console) exec scripts/console.sh scale "$@" ;;
  # Their load comes from the generator in Go, or is light, so the build that the tests have will do.
  bench | publish | agents | profile | changes | discovery | leases | size) exec cargo run --locked --bin bench -- "$program" "$@" ;;
esac
# The program that measures is linked with these and never calls them while it does; they are half of its build.
idle=()
for package in conclave-{server,operator,api,node,offline,sim} k8s-openapi kube-{core,client,runtime} prost-reflect; do
  idle+=(--config "profile.release.package.$package.opt-level=0")
done
cargo run --release --locked "${idle[@]}" -p conclave-test-tools --bin bench -- "$program" "$@"

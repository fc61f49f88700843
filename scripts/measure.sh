#!/usr/bin/env bash
# Measures a release by one of the programs of the crate of tests: `bench`, `profile`, `changes` and others. What follows its name goes
# to the program, and then it prints only: `scripts/measure.sh bench --only get --rounds 1`. Without that its page in docs is written
# anew.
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
  bench) PATH=$PATH:$(scripts/setup.sh others) ;;
  profile) scripts/setup.sh perf && { [ $# -gt 0 ] || set -- --docs docs; } ;;
esac
[ $# -gt 0 ] || set -- --out docs/benchmarks
case $program in
  # Their load comes from the generator in Go, or is light, so the build that the tests have will do.
  bench | profile | changes | leases | size) exec cargo run --locked --bin "$program" -- "$@" ;;
esac
# The program that measures is linked with these and never calls them while it does; they are half of its build.
idle=()
for package in conclave-{server,operator} k8s-openapi kube-{core,client,runtime} prost-reflect; do
  idle+=(--config "profile.release.package.$package.opt-level=0")
done
cargo run --release --locked "${idle[@]}" -p conclave-tests -p conclave-test-tools --bin "$program" -- "$@"

#!/usr/bin/env bash
# Measures against etcd 3.7.1 by one of the programs `bench`, `catch_up`, `changes` and `apiserver`. What follows its name goes to the
# program, and then it prints only: `scripts/measure.sh bench --only get --rounds 1`. Without that its page in docs/benchmarks is
# written anew.
set -euo pipefail
cd "$(dirname "$0")/.."
program=${1:?which program?}
shift
. scripts/env.sh
. scripts/env-oracle.sh
# Named, or the program would ask cargo for one of the two, and wait minutes for another build of it.
built=$(scripts/build.sh)
export CONCLAVE_BIN=${CONCLAVE_BIN:-$built} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-${built}ctl}
[ $# -gt 0 ] || set -- --out docs/benchmarks
# The program that measures is linked with these and never calls them while it does; they are half of its build.
idle=()
for package in conclave-{server,operator} k8s-openapi kube-{core,client,runtime} prost-reflect; do
  idle+=(--config "profile.release.package.$package.opt-level=0")
done
cargo run --release --locked "${idle[@]}" -p conclave-tests --bin "$program" -- "$@"

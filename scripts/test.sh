#!/usr/bin/env bash
# Runs the tests of `make test`. Arguments go to cargo test.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
scripts/setup.sh chaos
# Tests start the real binary: built first, so that no test's time holds its build.
cargo build --locked --workspace --bin conclave --bin conclavectl
programs=$(realpath "${CARGO_TARGET_DIR:-target}/debug")
export CONCLAVE_BIN=${CONCLAVE_BIN:-$programs/conclave} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-$programs/conclavectl}
# Most tests wait for elections and timeouts rather than for the CPU.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 2))}
tests=(cargo test --no-fail-fast --locked --workspace)
[ $# = 0 ] || exec "${tests[@]}" "$@"

# Cargo runs one test binary at a time. The two that start servers leave the CPU idle, so all others run beside them.
targets=$("${tests[@]}" --no-run --message-format=json-render-diagnostics |
  sed -nE 's/.*"kind":\["(bin|test|example|bench)"\][^{}]*"name":"([^"]+)".*"profile":\{[^}]*"test":true.*/--\1=\2/p' |
  grep -vxE -- '--test=(cluster|single)')
mapfile -t targets <<<"$targets"
log=$(mktemp)
trap 'cat "$log"; rm -f "$log"' EXIT
# A background job would otherwise ignore Ctrl-C.
beside=(env --default-signal=INT "RUST_TEST_THREADS=$(nproc)" "${tests[@]}")
run_others() {
  local status=0
  "${beside[@]}" --lib "${targets[@]}" || status=$?
  "${beside[@]}" --doc && return "$status"
}
run_others >"$log" 2>&1 &
status=0
"${tests[@]}" --test cluster --test single || status=$?
echo "Waiting for the unit, doc, operator and simulator tests"
wait $! || status=$?
exit "$status"

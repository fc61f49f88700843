#!/usr/bin/env bash
# Runs the tests of `make test`. Arguments go to cargo test.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
scripts/test-tools.sh
export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh}
# Tests start the real programs and the examples. They are built first, so that no test waits for a build.
cargo build --locked --workspace --bin conclave --bin conclavectl --examples
programs=$(realpath "${CARGO_TARGET_DIR:-target}/debug")
export CONCLAVE_BIN=${CONCLAVE_BIN:-$programs/conclave} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-$programs/conclavectl}
# Most tests wait for elections and timeouts rather than for the CPU.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 2))}
tests=(cargo test --no-fail-fast --locked --workspace)
[ $# = 0 ] || exec "${tests[@]}" "$@"

# The tests that start servers leave the CPU idle, so all others are built and run beside them. They run without Cargo,
# which would wait for that build.
build=("${tests[@]}" --no-run --message-format=json-render-diagnostics)
server_tests=$("${build[@]}" --test cluster --test single | sed -nE 's/.*"kind":\["test"\].*"executable":"([^"]+)".*/\1/p')
mapfile -t server_tests <<<"$server_tests"
log=$(mktemp)
trap 'cat "$log"; rm -f "$log"' EXIT

run_others() {
  # A background job would otherwise ignore Ctrl-C.
  local beside=(env --default-signal=INT "RUST_TEST_THREADS=$(nproc)") status=0 listed targets
  listed=$("${beside[@]}" nice "${build[@]}" |
    sed -nE 's/.*"kind":\["(bin|test|example|bench)"\][^{}]*"name":"([^"]+)".*"profile":\{[^}]*"test":true.*/--\1=\2/p' |
    grep -vxE -- '--test=(cluster|single)')
  mapfile -t targets <<<"$listed"
  "${beside[@]}" "${tests[@]}" --lib "${targets[@]}" || status=$?
  "${beside[@]}" "${tests[@]}" --doc && return "$status"
}
run_others >"$log" 2>&1 &

status=0
for program in "${server_tests[@]}"; do
  echo "Running $program"
  env --chdir=tests "$program" || status=$?
done
echo "Waiting for the unit, doc, operator and simulator tests"
wait $! || status=$?
exit "$status"

#!/usr/bin/env bash
# Runs the tests of `make test`. With arguments, installs the test tools and passes the arguments to cargo test.
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# != 0 ] || exec scripts/verify.sh test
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
exec cargo test --no-fail-fast --locked --workspace "$@"

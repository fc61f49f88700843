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
cargo test --no-fail-fast --locked --workspace "$@"

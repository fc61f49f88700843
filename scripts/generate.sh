#!/usr/bin/env bash
# Rewrites every generated file that is checked in. docs/internals/testing.md lists them.
set -euo pipefail
cd "$(dirname "$0")/.."

# Runs the tests that match a filter, and lets them write their files. Further arguments select a target of Cargo.
# The filter must match no test of behaviour, because the same variable would rewrite its expected output.
write_with_tests() {
  local report
  if ! report=$(UPDATE_GOLDENFILES=1 cargo test --locked "${@:2}" -- "$1"); then
    echo "$report" >&2
    exit 1
  fi
  if ! grep '^test result: ok\. [1-9]' <<<"$report"; then
    echo "generate: no test matches $1 in ${*:2}" >&2
    exit 1
  fi
}

PATH=$(scripts/setup.sh node):$PATH
# The server embeds the console, so this comes before any build.
scripts/console.sh vendor
scripts/charts.sh --write
scripts/clients.sh generate

. scripts/env.sh
export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh}
# The metrics reference describes a running member.
cargo build --locked --workspace --bin conclave
CONCLAVE_BIN=$(realpath "${CARGO_TARGET_DIR:-target}/debug/conclave")
export CONCLAVE_BIN

# `--workspace --lib` would build the tests of every library. The other two packages select the workspace's features.
write_with_tests reference_is_current -p conclave-server -p conclave-test-tools -p conclavectl --lib
write_with_tests reference_is_current --workspace --bin conclavectl
write_with_tests reference_is_current --workspace --bin bench
write_with_tests reference_is_current --workspace --test tools
write_with_tests the_chart_definitions_are_current --workspace --test operator

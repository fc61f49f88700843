#!/usr/bin/env bash
# Runs a program of the crate of tests that needs nothing but the build and etcdctl: `scripts/proof.sh rot --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
cargo build --quiet --locked --workspace --bin "${1:?which program?}"
exec "${CARGO_TARGET_DIR:-target}/debug/$1" "${@:2}"

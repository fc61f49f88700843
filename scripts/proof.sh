#!/usr/bin/env bash
# Runs a program of the crate of tests that needs nothing but the build and etcdctl: `scripts/proof.sh rot --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
cargo run --quiet --locked --bin "${1:?which program?}" -- "${@:2}"

#!/usr/bin/env bash
# Runs a program of the crate of tests that needs nothing but the build and etcdctl: `scripts/proof.sh rot --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
case ${1:?which program?} in
  mutants | mutate | power | rot) ;;
  *) . scripts/env-oracle.sh ;;
esac
cargo build --quiet --locked --workspace --bin "$1"
exec "${CARGO_TARGET_DIR:-target}/debug/$1" "${@:2}"

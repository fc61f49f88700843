#!/usr/bin/env bash
# Runs the scenarios of docs/guarantees.md in pairwise situations, or only SITUATION and SCENARIO as a failure printed them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
scripts/setup.sh chaos
set -- ${SITUATION:+--situation "$SITUATION"} ${SCENARIO:+--scenario "$SCENARIO"} "$@"
cargo run --quiet --locked --bin situations -- "$@"

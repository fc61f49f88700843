#!/usr/bin/env bash
# Real members on file systems of their own, whose power is cut: `make power ROUNDS=20`, or SEED as a failing run printed it.
# Needs root and loop devices. Folders, media and logs of a failing round are kept.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
scripts/setup.sh power
cargo run --quiet --locked --bin power -- --rounds "${ROUNDS:-8}" ${SEED:+--seed "$SEED"} ${MEMBERS:+--members "$MEMBERS"} "$@"

#!/usr/bin/env bash
# A member with a million keys: memory, restart, and whether a compaction is felt. Arguments go to the scale program.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
scripts/build.sh >/dev/null
cargo run --release --locked -p conclave-test-tools --bin scale -- "$@"

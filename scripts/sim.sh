#!/usr/bin/env bash
# Runs the simulator: `make sim SEED=17` replays one seed with its trace and its picture; without SEED a hundred fresh ones are
# run, or as many as MINUTES give. Arguments, as a failing run prints them, go to the program instead.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
if [ $# = 0 ]; then
  set -- --seconds "${SIM_SECONDS:-600}" ${MEMBERS:+--members "$MEMBERS"}
  if [ -n "${SEED:-}" ]; then
    set -- "$@" --seed "$SEED" --trace
  else
    set -- "$@" --from "$(date +%s)000" --seeds "${SEEDS:-100}" --minutes "${MINUTES:-0}"
  fi
fi
cargo run --quiet --locked --profile simulator -p conclave-sim-tools --bin sim -- "$@"

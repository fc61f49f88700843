#!/usr/bin/env bash
# Real members under faults: `make chaos MINUTES=120` or `KILLS=500`, or SEED and MEMBERS as a failing run printed them.
# PREVIOUS=/usr/bin/conclave is an earlier version, from which they are upgraded and to which they go back.
# As root, members get network namespaces of their own; otherwise proxies. Folders and logs of a failing round are kept.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
scripts/setup.sh chaos
# Without a number of kills: three minutes.
[ -n "${KILLS:-}" ] && set -- --kills "$KILLS" "$@" || set -- --seconds $((${MINUTES:-3} * 60)) "$@"
set -- ${SEED:+--seed "$SEED"} ${MEMBERS:+--members "$MEMBERS"} ${PREVIOUS:+--previous "$PREVIOUS"} "$@"
set -- ${SITUATION:+--situation "$SITUATION"} "$@"
cargo run --quiet --locked --bin chaos -- "$@"

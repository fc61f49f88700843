#!/usr/bin/env bash
# Checks that a unit test, the simulator or a scenario finds each defect in tests/mutants/mutants.toml.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/proof.sh mutants unit-tests
scripts/proof.sh mutants simulate --from "${SEED:-$(date +%s)}" --seeds "${SEEDS:-800}"

# The scenarios must find the defects that show only where features meet.
server=$(scripts/proof.sh mutants server)
scripts/setup.sh chaos
CONCLAVE_BIN=$server scripts/proof.sh situations --mutants

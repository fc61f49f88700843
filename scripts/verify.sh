#!/usr/bin/env bash
# The long proofs. What this finds and `make test` does not is rare, and worth the wait.
# Arguments name the proofs to run, in that order and without the lint; none means all.
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# != 0 ] || scripts/lint.sh
. scripts/env.sh
. scripts/env-oracle.sh

# The rest has its turn in another order each time, so that on a slow machine, where the gate sets an end
# (CONCLAVE_VERIFY_UNTIL, seconds since 1970), nothing is left out for ever.
CONCLAVE_SEED=${CONCLAVE_SEED:-$(date +%s)}
export CONCLAVE_SEED

# Advisories need a database that not every machine can fetch: checked where one is present.
prove_dependencies() {
  local deny
  deny=$(scripts/setup.sh deny)
  "$deny" --locked check --hide-inclusion-graph bans licenses sources
  if [ -d "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs" ]; then
    "$deny" --locked check --disable-fetch advisories
  fi
}

# Tests marked `#[ignore = "long: …"]`.
prove_long_tests() {
  cargo test --locked --workspace -- --ignored
}

# What threads hand over to each other, in thousands of orders in which they may run.
prove_schedules() {
  cargo test --locked -p conclave-server --lib --features schedules schedules
}

# Seeds that nobody has seen yet; one that fails is printed with the call that runs it again.
prove_simulator() {
  cargo run --quiet --locked --bin sim -- --from "${CONCLAVE_SEED}000" --seconds 300 --minutes "${CONCLAVE_SIM_MINUTES:-10}"
}

# Real members under faults of processes, networks, disks and clocks, three minutes of them.
prove_chaos() {
  scripts/setup.sh chaos
  cargo run --quiet --locked --bin chaos -- --seed "$CONCLAVE_SEED" --seconds "${CONCLAVE_CHAOS_SECONDS:-180}"
}

# Power cuts on real file systems: one, two or all members, on ext4 and xfs; and a kernel that is killed.
prove_power() {
  scripts/setup.sh power
  cargo run --quiet --locked --bin power -- --seed "$CONCLAVE_SEED" --rounds "${CONCLAVE_POWER_ROUNDS:-8}"
  cargo run --quiet --locked --bin power -- --seed "$CONCLAVE_SEED" --guest --cuts 4
}

# Files of a real member, damaged at places that nobody has tried yet.
prove_rot() {
  cargo run --quiet --locked --bin rot -- --seed "$CONCLAVE_SEED" --damages 200
  cargo run --quiet --locked --bin rot -- --seed "$CONCLAVE_SEED" --damages 100 --heal
}

# The simulator, or a test, must find each defect that is put back on purpose.
prove_mutants() {
  SEED=$CONCLAVE_SEED scripts/mutants.sh
}

# Another sample of the places where the binary can be killed.
prove_crash_points() {
  CONCLAVE_CRASH_POINTS=${CONCLAVE_CRASH_POINTS:-40} \
    cargo test --locked --workspace --test faults -- --nocapture crash_points restore::
}

# 100,000 operations, a script that was not seen before; its seed is printed again with a difference.
prove_differential() {
  cargo run --quiet --locked --bin differential -- --ops 100000 --seed "$CONCLAVE_SEED"
}

# Operator and cluster by their charts, on a real Kubernetes of three nodes.
prove_kubernetes() {
  scripts/charts.sh
  scripts/lab.sh lab --only charts
}

# The API server of the next version, which lists by RangeStream, over three members whose leader is killed.
prove_apiserver() {
  cargo build --quiet --locked --bin conclave
  CONCLAVE_BIN=${CARGO_TARGET_DIR:-$PWD/target}/debug/conclave \
    cargo run --quiet --locked --bin apiserver -- --kubernetes 1.37 --objects 1000 --workers 10
}

# What people install: packages and image, in a machine of their own.
prove_packages() {
  cargo build --quiet --locked --bin conclave --bin conclavectl --bin conclave-operator --bin kubectl-conclave
  scripts/packages.sh "${CARGO_TARGET_DIR:-target}/debug"
}

proofs=(dependencies long_tests schedules simulator chaos power rot mutants crash_points differential kubernetes apiserver packages)
for proof in "$@"; do
  if ! declare -F "prove_$proof" >/dev/null; then
    echo "there is no proof \`$proof\`; there are: ${proofs[*]}" >&2
    exit 2
  fi
done
for proof in ${*:-$(shuf --echo "${proofs[@]}" --random-source=<(yes "$CONCLAVE_SEED"))}; do
  if [ "$(date +%s)" -ge "${CONCLAVE_VERIFY_UNTIL:-9999999999}" ]; then
    echo "no time left on this machine for: $proof"
    continue
  fi
  "prove_$proof"
  echo "step passed: $proof, seed $CONCLAVE_SEED"
done

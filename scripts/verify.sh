#!/usr/bin/env bash
# Runs the suites of `make verify` with a fixed seed or, with --soak, those of `make soak` with a fresh one.
# Further arguments select suites from either list.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh

static_checks=(charts dependencies lint)
verify=(compat console faults situation_sample)
soak=(long_tests situations schedules simulator chaos power rot mutants crash_points differential kubernetes apiserver packages semver fuzz sanitize)

suites=("${verify[@]}") seed=1 is_full_run=$(($# == 0))
if [ "${1:-}" = --soak ]; then
  suites=("${soak[@]}") seed=$(date +%s)
  shift
fi
[ $# = 0 ] || suites=("$@")
export CONCLAVE_SEED=${CONCLAVE_SEED:-$seed}

prove_lint() { scripts/lint.sh; }
prove_charts() { scripts/charts.sh; }
prove_console() { scripts/console.sh test; }
prove_compat() { scripts/test.sh --test compat; }
prove_faults() { scripts/test.sh --test faults; }
prove_situation_sample() { scripts/situations.sh --sample; }
prove_situations() { scripts/situations.sh; }
prove_fuzz() { scripts/fuzz.sh; }
prove_sanitize() { scripts/sanitize.sh; }

# Advisories need a database that not every machine can fetch: checked where one is present.
prove_dependencies() {
  local deny
  deny=$(scripts/setup.sh deny)
  "$deny" --locked check --hide-inclusion-graph bans licenses sources
  if [ -d "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs" ]; then
    "$deny" --locked check --disable-fetch advisories
  fi
}

# Programs that use the released Rust libraries still compile. Cargo would allow a break between 0.1 and 0.2.
prove_semver() {
  local checker
  checker=$(scripts/setup.sh semver)
  "$checker" semver-checks --baseline-rev 191e86dd --release-type minor -p conclave-client -p conclave-proto
}

# Tests marked `#[ignore = "long: …"]`.
prove_long_tests() {
  scripts/test.sh --lib --bins --test '*' -- --ignored --skip model_checker::
  # The operator's model checker visits millions of states, which takes hours without optimization.
  cargo test --locked --workspace --config profile.dev.package.conclave-operator.opt-level=2 --test operator \
    -- --ignored model_checker::
}

# What threads hand over to each other, in thousands of orders in which they may run.
prove_schedules() {
  cargo test --locked -p conclave-state -p conclave-node --lib --features schedules schedules
}

# Seeds that nobody has seen yet; one that fails is printed with the call that runs it again.
prove_simulator() {
  scripts/sim.sh --from "${CONCLAVE_SEED}000" --seconds 300 --minutes "${CONCLAVE_SIM_MINUTES:-10}"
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
  scripts/lab.sh lab --only charts
}

# The API server of the next version, which lists by RangeStream, over three members whose leader is killed.
prove_apiserver() {
  cargo build --quiet --locked --bin conclave
  CONCLAVE_BIN=${CARGO_TARGET_DIR:-$PWD/target}/debug/conclave \
    cargo run --quiet --locked --bin bench -- apiserver --kubernetes 1.37 --objects 1000 --workers 10
}

# What people install: packages and image, in a machine of their own.
prove_packages() {
  cargo build --quiet --locked --bin conclave --bin conclavectl --bin conclave-operator --bin kubectl-conclave
  scripts/packages.sh "${CARGO_TARGET_DIR:-target}/debug"
}

for suite in "${suites[@]}"; do
  if ! declare -F "prove_$suite" >/dev/null; then
    echo "unknown suite '$suite'; choose from: ${static_checks[*]} ${verify[*]} ${soak[*]}" >&2
    exit 2
  fi
done

# The static checks use the CPU while the other suites wait for their servers.
finish_static_checks() {
  local status=$?
  wait "$static_job" || status=$?
  cat "$static_log"
  rm -f "$static_log"
  exit "$status"
}
if ((is_full_run)); then
  static_log=$(mktemp)
  env --default-signal=INT nice scripts/verify.sh "${static_checks[@]}" >"$static_log" 2>&1 &
  static_job=$!
  trap finish_static_checks EXIT
fi

for suite in "${suites[@]}"; do
  echo "running $suite with CONCLAVE_SEED=$CONCLAVE_SEED"
  started=$SECONDS
  "prove_$suite"
  echo "suite passed: $suite in $((SECONDS - started)) s"
done

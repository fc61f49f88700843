#!/usr/bin/env bash
# Runs the suites of `make verify` with a fixed seed or, with --soak, those of `make soak` with a fresh one.
# Further arguments select suites. `test` stands for those of `make test`, and `verify` for those of `make verify`.
set -euo pipefail
cd "$(dirname "$0")/.."

test=(quick unit)
verify=(quick_ignored site_sample cluster single compat faults tools situation_sample other_tests charts console simulator_sample doc_tests planted_copy dependencies lint)
soak=(long_tests situations site ageing schedules simulator chaos power rot mutants crash_points differential judges kubernetes apiserver benchmarks packages semver fuzz sanitize)
# Most suites wait for their servers, and leave much of the CPU idle. So two more lanes run beside them, each in the
# order above. That order keeps the unit tests, which use every core, apart from the suites with the most threads.
second_lane=(unit other_tests charts)
# These have no timeouts, so they can run at low priority and take the CPU time that is left.
third_lane=(simulator_sample doc_tests planted_copy dependencies lint)

seed=1
if [ "${1:-}" = --soak ]; then
  # SEED and MINUTES are short for the longer names, which win. Some tests would read SEED in their own way.
  seed=${SEED:-$(date +%s)}
  if [ -n "${MINUTES:-}" ]; then
    : "${CONCLAVE_SIM_MINUTES:=$MINUTES}" "${CONCLAVE_CHAOS_SECONDS:=$((MINUTES * 60))}"
  fi
  unset SEED MINUTES
  export CONCLAVE_ROCKSDB=source
  shift
  [ $# != 0 ] || set -- "${soak[@]}"
fi
export CONCLAVE_SEED=${CONCLAVE_SEED:-$seed}

suites=()
for name in "${@:-verify}"; do
  case $name in
    test) suites+=("${test[@]}") ;;
    verify) suites+=("${verify[@]}") ;;
    *) suites+=("$name") ;;
  esac
done

is_among() { [[ " ${*:2} " == *" $1 "* ]]; }
test_cargo() { RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh} nice cargo "$1" --locked "${@:2}"; }

# Prints the paths of the programs that it built.
build() {
  test_cargo build --workspace --message-format=json-render-diagnostics "$@" | sed -nE 's/.*"executable":"([^"]+)".*/\1/p'
}

# Builds a suite's programs, and prints their paths. They run without Cargo, which would wait for the other lanes' builds.
programs_of() {
  local product=(--bin conclave --bin conclavectl)
  case $1 in
    quick | quick_ignored | console) once programs build "${product[@]}" --test quick ;;
    cluster | single) once cluster-and-single build "${product[@]}" --test cluster --test single --examples ;;
    compat | faults) once "$1" build "${product[@]}" --test "$1" ;;
    charts) once "$1" build "${product[@]}" --bin conclave-operator --bin kubectl-conclave --test quick ;;
    benchmarks) once "$1" build "${product[@]}" --bin bench --bin conclave-loads ;;
    tools | situation_sample | site_sample) once tools build "${product[@]}" --test tools --bin situations --bin site ;;
  esac
}

use_programs_of() {
  programs=$(programs_of "$1")
  export CONCLAVE_BIN=${CONCLAVE_BIN:-$(program conclave)} CONCLAVECTL_BIN=${CONCLAVECTL_BIN:-$(program conclavectl)}
  # Most tests wait for elections and timeouts rather than for the CPU.
  local waiting_tests=2
  if is_among "$1" cluster single compat; then waiting_tests=4; fi
  export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + waiting_tests))}
}

program() { grep -m 1 -E "/(debug/$1|out/$1-[0-9a-f]+)$" <<<"$programs"; }

prove_quick() {
  use_programs_of quick
  # With an empty cache, a test that needs etcd fails on every machine.
  CONCLAVE_CACHE=$results/empty env --chdir=tests "$(program quick)"
}

# Runs a test program, which may start third-party programs. Further arguments go to it.
server_tests() {
  once third-party-programs scripts/test-tools.sh
  use_programs_of "$1"
  env --chdir="${directory:-tests}" "$(program "$1")" "${@:2}"
}

prove_quick_ignored() { server_tests quick --ignored; }
prove_cluster() { server_tests cluster; }
prove_single() { server_tests single; }
prove_faults() { server_tests faults; }
prove_tools() { directory=tests/tools server_tests tools; }

prove_compat() {
  # A test upgrades from this release. Building it beside the other tests would starve them.
  once last-release scripts/released.sh latest >/dev/null
  server_tests compat
}

prove_situation_sample() {
  once third-party-programs scripts/test-tools.sh
  use_programs_of situation_sample
  "$(program situations)" --sample
}

# These two find conclavectl beside the server. It would warn about the variable.
prove_site_sample() {
  command -v micromamba >/dev/null || { echo "skipped: no micromamba for Consul: the loss of a machine is not tested"; return; }
  use_programs_of site_sample
  BUILT=$(dirname "$(program site)") scripts/site.sh \
    --routes=service,gateway --events=power-loss --victims=follower --copies=1 --seconds=12 &&
    BUILT=$(dirname "$(program site)") scripts/site.sh planned --conditions=limited-cpu &&
    BUILT=$(dirname "$(program site)") scripts/site.sh --seconds=12 traffic --events=deployment,slow-start,program-killed,no-member
}

prove_charts() {
  use_programs_of charts
  env -u CONCLAVECTL_BIN scripts/charts.sh
}

prove_console() {
  use_programs_of console
  env -u CONCLAVECTL_BIN scripts/console.sh test
}

# Builds at low priority, but runs at normal priority, because tests have timeouts.
cargo_tests() { test_cargo test --no-run "$@" && cargo test --locked --no-fail-fast "$@"; }

# tests/tests/tidy.rs checks that the package selections here have equal features, so that nothing compiles twice.
prove_unit() { cargo_tests --lib --bin conclavectl; }

# Every test target that no other suite runs, such as those of the operator.
prove_other_tests() {
  local listed targets status=0
  listed=$(cargo metadata --locked --no-deps --format-version=1 | tr '{' '\n' |
    sed -nE 's/^"kind":\["(bin|test|example|bench)"\].*"name":"([^"]+)".*"test":true.*/--\1=\2/p' |
    grep -vxE -- '--test=(quick|tools|tidy|sim)|--bin=conclavectl')
  mapfile -t targets <<<"$listed"
  # Plain `cargo test` runs most of these, so they must pass with an empty cache.
  CONCLAVE_CACHE=$results/empty cargo_tests --workspace "${targets[@]}" || status=$?
  cargo_tests --workspace --test peers -- --ignored h2spec:: || status=$?
  cargo_tests -p conclave-operator -p conclave-test-tools -p conclavectl --lib && return "$status"
}

prove_simulator_sample() { test_cargo test --workspace --test sim; }
prove_doc_tests() { test_cargo test --no-fail-fast --workspace --doc; }
prove_lint() { nice scripts/lint.sh; }
# `make mutants` is run rarely, so the change that breaks a planted defect's code must be the one that fails.
prove_planted_copy() { nice scripts/proof.sh mutants check; }
prove_situations() { make --silent situations; }
prove_site() { scripts/site.sh; }
prove_fuzz() { scripts/fuzz.sh; }
prove_sanitize() { scripts/sanitize.sh; }

# Advisories need a database that not every machine can fetch: checked where one is present.
prove_dependencies() {
  local deny
  deny=$(scripts/setup.sh deny)
  [ -z "${GITHUB_ACTIONS:-}" ] || "$deny" fetch db
  "$deny" --locked check --hide-inclusion-graph bans licenses sources
  if [ -d "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs" ]; then
    "$deny" --locked check --disable-fetch advisories
  else
    echo "skipped: no advisory database: security advisories are not checked"
    echo "To get one, run: $deny fetch db"
  fi
}

# The Rust libraries break no program by accident. Cargo would allow a break between any two 0.x versions.
prove_semver() {
  # The previous release, or a later commit that includes all the breaks that the changelog lists.
  local checker baseline=be435953
  checker=$(scripts/setup.sh semver)
  # Otherwise each version of each library would compile the same dependencies again.
  CARGO_BUILD_BUILD_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}/semver-build") \
    "$checker" semver-checks --baseline-rev "$baseline" --release-type minor -p conclave-client -p conclave-proto
}

# A short run must notice a planted leak. Then nothing may grow in an hour without it.
prove_ageing() {
  local server
  server=$(scripts/proof.sh mutants server)
  CONCLAVE_BIN=$server scripts/proof.sh ageing --minutes=15 --mutant=LeaseLeak >"$results/leak" 2>&1 || true
  if ! grep -E '^\| member memory .* GREW' "$results/leak"; then
    cat "$results/leak"
    echo "the ageing test missed the planted leak"
    return 1
  fi
  scripts/proof.sh ageing
}

# Tests marked `#[ignore = "long: …"]`, and the sync's test with Patroni.
prove_long_tests() {
  scripts/test.sh --lib --bins --test '*' -- --ignored --skip model_checker::
  # The operator's model checker visits millions of states, which takes hours without optimization.
  cargo test --locked --workspace --config profile.dev.package.conclave-operator.opt-level=2 --test operator \
    -- --ignored model_checker::
  scripts/charts.sh --patroni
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
  scripts/proof.sh chaos --seed "$CONCLAVE_SEED" --seconds "${CONCLAVE_CHAOS_SECONDS:-180}"
}

# Power cuts on real file systems: one, two or all members, on ext4 and xfs.
prove_power() {
  scripts/setup.sh power
  scripts/proof.sh power --seed "$CONCLAVE_SEED" --rounds "${CONCLAVE_POWER_ROUNDS:-8}"
}

# Files of a real member, damaged at places that nobody has tried yet.
prove_rot() {
  scripts/proof.sh rot --seed "$CONCLAVE_SEED" --damages 200
  scripts/proof.sh rot --seed "$CONCLAVE_SEED" --damages 100 --heal
}

# A unit test, the simulator or a scenario must find each planted defect.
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
  scripts/proof.sh differential --ops 100000 --seed "$CONCLAVE_SEED"
}

# etcd's history checker and Kubernetes' storage tests, each with planted defects.
prove_judges() {
  scripts/judges.sh
}

# Every part of the lab, on a real Kubernetes of three nodes.
prove_kubernetes() {
  scripts/lab.sh
}

# The API server of the next version, which lists by RangeStream, over three members whose leader is killed.
# The charts' tests must also pass on that version.
prove_apiserver() {
  cargo build --quiet --locked --workspace --bin conclave --bin conclavectl --bin conclave-operator --bin kubectl-conclave
  CONCLAVE_BIN=${CARGO_TARGET_DIR:-$PWD/target}/debug/conclave \
    scripts/proof.sh bench apiserver --kubernetes 1.37 --objects 1000 --workers 10
  CONCLAVE_BIN=${CARGO_TARGET_DIR:-$PWD/target}/debug/conclave scripts/charts.sh --newest
}

# Every other benchmark runs to its end. At these sizes, and on the development build, a missed limit means nothing.
prove_benchmarks() {
  local arguments failed=0 missed_limits=3
  scripts/setup.sh perf
  use_programs_of benchmarks

  while read -ra arguments; do
    echo "bench ${arguments[*]}"
    if "$(program bench)" "${arguments[@]}" </dev/null || (($? == missed_limits)); then
      echo "step passed: bench ${arguments[*]}"
    else
      echo "FAILED: bench ${arguments[*]}"
      failed=1
    fi
  done <<BENCHMARKS
profile --seconds=1
queues --jobs=2000
agents --agents=3 --consul-agents=2 --nodes=10 --seconds=2
availability --times=1 --seconds=1 --state-mb=4
catch-up --entries=80000 --state-mb=16 --rounds=1 --seconds=1
changes --moves=2 --state-mb=4 --rounds=1 --seconds=1
changes --moves=2 --state-mb=4 --rounds=1 --seconds=1 --etcd
changes --state-mb=4 --rounds=1 --seconds=1 --mixed --only=add-member,backup
deployment --instances=20 --seconds=1 --rounds=1
fan-out --watchers=100 --streams=2 --puts=2
leases --leases=500 --ttl=30 --rounds=1
locks --contenders=2 --seconds=1 --rounds=1 --kills=1
scale --keys=20000 --seconds=1 --rounds=1
sessions --shrink=100 --seconds=1 --ttl=10
size --gib=0.01
compare --page=distant,goals,history,slow-disk,consul-keys --shrink=100 --seconds=1 --rounds=1
publish --trial=$results/benchmarks
BENCHMARKS
  return "$failed"
}

# What people install: packages and image, in a machine of their own.
prove_packages() {
  scripts/static-ctl.sh "${CARGO_TARGET_DIR:-target}/debug" \
    cargo build --quiet --locked --workspace --bin conclave --bin conclavectl --bin conclave-operator --bin kubectl-conclave
  scripts/packages.sh "${CARGO_TARGET_DIR:-target}/debug"
}

for suite in "${suites[@]}"; do
  if ! declare -F "prove_$suite" >/dev/null; then
    echo "unknown suite '$suite'; choose from: ${test[*]} ${verify[*]} ${soak[*]}" >&2
    exit 2
  fi
done

first=() second=() third=() needs_tools=0
for suite in "${suites[@]}"; do
  if is_among "$suite" "${second_lane[@]}"; then
    second+=("$suite")
  elif is_among "$suite" "${third_lane[@]}"; then
    third+=("$suite")
  else
    first+=("$suite")
  fi
  is_among "$suite" "${test[@]}" || needs_tools=1
done

. scripts/env.sh
if ((needs_tools)); then
  . scripts/env-oracle.sh
  PATH=$(scripts/setup.sh node):$PATH
fi
. scripts/suites.sh
echo "prepared compilers and caches in $SECONDS s" | tee "$results/preparations"

if ((${#first[@]} && ${#first[@]} < ${#suites[@]})); then
  # A failed build is reported by the suites that need it.
  programs_of "${first[0]}" >/dev/null || true
  (
    trap 'exit 130' INT QUIT
    for suite in "${first[@]}" "${second[@]}"; do programs_of "$suite" >/dev/null || true; done
    run_in_turn "${third[@]}" >"$results/third-lane" 2>&1 &
    run_in_turn "${second[@]}"
    wait
    cat "$results/third-lane"
  ) >"$results/beside" 2>&1 &
  beside_job=$!
  echo "The output of" "${second[@]}" "${third[@]}" "is in $results, and follows at the end"
  run_in_turn "${first[@]}"
  tail --pid="$beside_job" --lines=+1 --follow "$results/beside"
else
  run_in_turn "${suites[@]}"
fi
report "${suites[@]}"

# shellcheck shell=bash
# Sourced by verify.sh: runs suites, which are functions named prove_NAME, and counts their results.

results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT

# Usage: once NAME COMMAND...
# Runs the command for the first suite that asks. Every caller waits for it, and gets its output and exit status.
once() (
  saved=$results/once-$1
  exec 9>"$saved.lock"
  flock 9

  if [ ! -e "$saved.status" ]; then
    started=$SECONDS
    status=0
    "${@:2}" >"$saved" 9>&- || status=$?
    echo "$status" >"$saved.status"
    echo "prepared $1 in $((SECONDS - started)) s, with exit status $status" | tee -a "$results/preparations" >&2
  fi
  cat "$saved"
  exit "$(<"$saved.status")"
)

# A failed command ends its suite, and the next suite starts. Never call this in a condition, which disables `set -e`.
run_in_turn() (
  set +e
  # A background job would otherwise ignore Ctrl-C, and so would the programs that it starts.
  trap 'exit 130' INT QUIT
  TIMEFORMAT='%0R s (CPU: %0U s user, %0S s system)'

  for suite; do
    echo "running $suite with CONCLAVE_SEED=$CONCLAVE_SEED, $SECONDS s after the start"
    export CONCLAVE_SKIPS=$results/$suite.skips
    : >"$CONCLAVE_SKIPS"
    {
      time (
        set -e
        "prove_$suite"
      ) 2>&1 | tee "$results/$suite.log"
      echo "${PIPESTATUS[0]}" >"$results/$suite.status"
    } 2>"$results/$suite.time"
  done
)

# Tests list each skip in a file, because their output may be captured. Scripts may only print theirs.
skips_of() {
  cat "$results/$1.skips"
  grep -a '^skipped: ' "$results/$1.log" | grep -vxFf "$results/$1.skips" || true
}

# Any skip is allowed unless CONCLAVE_ALLOWED_SKIPS names a list.
is_allowed() {
  [ -z "${CONCLAVE_ALLOWED_SKIPS:-}" ] || grep -qxF -- "$1" <(sed 's/ *|.*//' "$CONCLAVE_ALLOWED_SKIPS")
}

# Prints why a suite failed, because a CI service may keep only the end of a long log. That is the first errors of
# Rust's or Python's test harness or, without any, the suite's last lines.
errors_of() {
  awk '/^---- .* stdout ----$/ { in_failure = 1; lines_left = 1 }
    /^(FAIL|ERROR): test_/ { in_failure = 1; lines_left = 30 }
    /^(failures:|test result:|Slowest test durations)/ { in_failure = 0 }
    in_failure && /^(Error: |thread .* panicked at )/ { lines_left = 8 }
    in_failure && NF && lines_left-- > 0 && printed++ < 30 { print }
    END { exit !printed }' "$results/$1.log" || tail -n 10 "$results/$1.log"
}

# Prints the outcome of each suite and then the totals. Fails if any suite did.
report() {
  local suite passed failed skips skip outcome all_passed=0 all_failed=0 all_skipped=0
  echo
  [ ! -e "$results/preparations" ] || cat "$results/preparations"

  for suite; do
    read -r passed failed < <(awk '/^test result:/ { passed += $4; failed += $6 } /^step passed: / { passed++ }
      END { print passed + 0, failed + 0 }' "$results/$suite.log")
    [ "$(<"$results/$suite.status")" = 0 ] || ((failed)) || failed=1

    # Rust reports a test that returns early as passed.
    mapfile -t skips < <(skips_of "$suite")
    passed=$((passed > ${#skips[@]} ? passed - ${#skips[@]} : 0))
    for skip in "${skips[@]}"; do
      if ! is_allowed "$skip"; then
        echo "not on $CONCLAVE_ALLOWED_SKIPS: $skip"
        failed=$((failed + 1))
      fi
    done

    if ((failed)); then outcome=FAILED; elif ((${#skips[@]})); then outcome="ended with skips"; else outcome=passed; fi
    echo "suite $outcome: $suite in $(<"$results/$suite.time")"
    { skips_of "$suite" && sed -n '/^test .* FAILED$/p' "$results/$suite.log"; } | sort -u | sed 's/^/  /'
    if ((failed)); then errors_of "$suite" | cut -c1-500 | sed 's/^/    /'; fi
    all_passed=$((all_passed + passed))
    all_failed=$((all_failed + failed))
    all_skipped=$((all_skipped + ${#skips[@]}))
  done

  echo "finished in $SECONDS s"
  echo "$all_passed passed, $all_failed failed, $all_skipped skipped"
  ((all_failed == 0))
}

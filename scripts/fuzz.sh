#!/usr/bin/env bash
# Gives each decoder what libFuzzer makes up, for so many seconds: `scripts/fuzz.sh 600`; TARGET=log is one of them alone.
#
# It begins with tests/fuzz/corpus, where each line is an input, and with what earlier runs found, which stays in the cache. KEEP=1
# puts into tests/fuzz/corpus the least of all that which shows as much of the program; a test replays that without libFuzzer.
#
# The compiler's address sanitizer watches our code and all that is Rust. RocksDB, from the cache, is built without it.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-60}
fuzz=$(scripts/setup.sh fuzz)
. scripts/env.sh
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
export CARGO_TARGET_DIR=$cache/fuzz-target RUSTUP_TOOLCHAIN=nightly
# The versions that ship; cargo adds what libFuzzer needs.
[ tests/fuzz/Cargo.lock -nt Cargo.lock ] || cp Cargo.lock tests/fuzz/Cargo.lock
"$fuzz" fuzz build --fuzz-dir tests/fuzz
program=$CARGO_TARGET_DIR/$(rustc -vV | sed -n 's/^host: //p')/release/decoders

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failed=0
for target in ${TARGET:-$(ls tests/fuzz/corpus)}; do
  found=$cache/fuzz/$target log=$cache/fuzz/$target.log
  kept=$work/$target least=$work/$target.least
  mkdir -p "$found" "$kept" "$least" "$cache/fuzz/failed"
  split --lines 1 --suffix-length 5 --filter 'base64 --decode >"$FILE"' "tests/fuzz/corpus/$target" "$kept/"
  export FUZZ_TARGET=$target
  status=0
  "$program" -max_total_time="$seconds" -timeout=5 -rss_limit_mb=1024 -max_len=4096 \
    -artifact_prefix="$cache/fuzz/failed/$target-" "$found" "$kept" >"$log" 2>&1 || status=$?
  last=$(grep -E '^#[0-9]+.* cov: ' "$log" | tail -n 1) || true
  figures=$(sed -E 's/^#([0-9]+).* cov: ([0-9]+) .*/\1 runs, \2 edges/' <<<"$last")
  if [ "$status" != 0 ]; then
    failed=1
    input=$(sed -n 's/.*Test unit written to //p' "$log" | tail -n 1)
    echo "$target: ${figures:-no run}, FAILED"
    grep -m 5 -E 'panicked at|^ERROR|SUMMARY' -A 2 "$log" || tail -n 20 "$log"
    echo "  to see it without libFuzzer: base64 -w 0 $input >>tests/fuzz/corpus/$target && cargo test -p conclave-server --lib fuzzing"
    continue
  fi
  if [ -n "${KEEP:-}" ]; then
    "$program" -set_cover_merge=1 -use_counters=0 -max_len=4096 "$least" "$kept" "$found" >"$log" 2>&1
    for input in "$least"/*; do base64 --wrap 0 "$input" && echo; done | sort >"tests/fuzz/corpus/$target"
  fi
  echo "$target: $figures, nothing failed"
done
exit "$failed"

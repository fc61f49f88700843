#!/usr/bin/env bash
# Runs the simulator, or a test, against each planted defect until it is found; prints after how many seeds.
#
# Some of the defects are raft-rs's: this build takes a copy of that crate with our patch on it. The copy is named by what
# went into it, and deleting it is always safe.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/env-oracle.sh
export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/scripts/rustc-for-tests.sh}
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
patch=tests/mutants/raft.patch
crate=$(scripts/crates.sh raft)
copy=$cache/$(basename "$crate")-$(sha256sum "$patch" | cut -c1-16)
if [ ! -d "$copy" ]; then
  mkdir -p "$cache"
  work=$(mktemp -d "$cache/raft-copy.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  cp -r "$crate/." "$work"
  patch --quiet --strip 1 --directory "$work" <"$patch"
  mv -T "$work" "$copy"
fi
# An override by path leaves the lock file as it is.
built_with="paths = ['$copy']"
cargo build --quiet --locked --config "$built_with" --profile simulator -p conclave-sim-tools --features mutants
"${CARGO_TARGET_DIR:-target}/simulator/mutants" --built-with "$built_with" --from "${SEED:-$(date +%s)}" --seeds "${SEEDS:-800}"

# The general scenarios must also find the defects that show only where features meet.
cargo build --quiet --locked --workspace --config "$built_with" --features conclave-tests/mutants \
  --bin conclave --bin conclavectl --bin situations
# Users have target/debug on their PATH, so programs with planted defects must not stay there.
programs=$(realpath -m "${CARGO_TARGET_DIR:-target}/mutants")
rm -rf "$programs"
mkdir "$programs"
mv "$programs"/../debug/{conclave,conclavectl,situations} "$programs"
scripts/setup.sh chaos
CONCLAVE_BIN=$programs/conclave CONCLAVECTL_BIN=$programs/conclavectl "$programs/situations" --mutants

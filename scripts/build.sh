#!/usr/bin/env bash
# Builds the release programs, those of the server or those that are named, and says where the server is.
# PROFILE=quick: a shorter build, but slower programs (Cargo.toml).
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
profile=${PROFILE:-release}
[ $# -gt 0 ] || set -- conclave conclavectl
# Cargo keeps these artifacts apart from those of a plain release build, which optimizes every program at link time.
if [ "$profile" = release ] && [ -z "${RUSTC_WRAPPER:-}" ]; then
  export CARGO_PROFILE_RELEASE_LTO=false RUSTC_WRAPPER=$PWD/scripts/rustc-for-release.sh
fi
# Always the same packages, and programs only: for any other choice cargo would build the server once more.
cargo build --profile "$profile" --locked -p conclave-server -p conclavectl -p conclave-operator "${@/#/--bin=}" >&2
# Scripts read the one line of the standard output.
folder=${CARGO_TARGET_DIR:-$PWD/target}/$profile
for program; do [ "$program" = conclave ] || echo "$program: $folder/$program" >&2; done
echo "$folder/conclave"

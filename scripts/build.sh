#!/usr/bin/env bash
# Builds the release programs, those of the server or those that are named, and says where the server is.
# PROFILE=dev: the development build, which `make run`, `make test` and plain Cargo share.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
target=${CARGO_TARGET_DIR:-$PWD/target}
[ $# -gt 0 ] || set -- conclave conclavectl
# Only an image needs the static conclavectl, and every image has the operator.
build_in() {
  folder=$1
  if [[ "$*" == *=conclave-operator* && "$*" == *=conclavectl* ]]; then scripts/static-ctl.sh "$@"; else "${@:2}"; fi
}
case ${PROFILE:-release} in
  dev)
    build_in "$target/debug" cargo build --locked --workspace "${@/#/--bin=}" >&2
    ;;
  release)
    # Omit the simulator's flag. Even an empty variable replaces the flags in .cargo/config.toml.
    RUSTFLAGS=${RUSTFLAGS:-}
    export RUSTFLAGS=${RUSTFLAGS//--cfg?tokio_unstable/}
    # Cargo keeps these artifacts apart from those of a plain release build, which optimizes every program at link time.
    [ -n "${RUSTC_WRAPPER:-}" ] || export CARGO_PROFILE_RELEASE_LTO=false RUSTC_WRAPPER=$PWD/scripts/rustc-for-release.sh
    # Always the same packages, and programs only: for any other choice cargo would build the server once more.
    build_in "$target/release" cargo build --release --locked -p conclave-server -p conclavectl -p conclave-operator -p conclave-loads "${@/#/--bin=}" >&2
    ;;
  *)
    echo "build: PROFILE is '$PROFILE', but must be dev or release" >&2
    exit 2
    ;;
esac
# Scripts read the one line of the standard output.
for program; do [ "$program" = conclave ] || echo "$program: $folder/$program" >&2; done
echo "$folder/conclave"

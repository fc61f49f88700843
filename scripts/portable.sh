#!/usr/bin/env bash
# Builds programs that need only glibc 2.28, for this machine's processor.
#
#   scripts/portable.sh run COMMAND...      runs a command with Cargo, CC and CXX set up for that; needs micromamba
#   scripts/portable.sh check PROGRAM...    fails if a program needs a newer glibc, or any other library
#   scripts/portable.sh try ARCHIVE         serves a put and a lock from an archive on glibc 2.28; needs root or sudo
set -euo pipefail
# micromamba exits with 0 after Ctrl-C, and its unfinished installation must not count as complete.
trap 'exit 130' INT
export LC_ALL=C
glibc=2.28
gcc=14

fail() {
  echo "portable: $*" >&2
  exit 1
}

run() {
  local machine prefix tools
  machine=$(uname -m)
  prefix=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}/tools/portable-gcc$gcc-glibc$glibc
  tools=$prefix/bin/$machine-conda-linux-gnu

  if ! [ -e "$prefix/complete" ]; then
    command -v micromamba >/dev/null || fail "install micromamba, which fetches the compiler from conda-forge"
    echo "portable: fetching GCC $gcc and glibc $glibc into $prefix" >&2
    local platform=linux-${machine/x86_64/64}
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
      "gxx_impl_$platform=$gcc" "sysroot_$platform=$glibc" >&2
    # conda-forge's compiler would make each program search this directory for libraries.
    sed -i 's/-rpath [^ }]*//g' "$("$tools-gcc" -print-file-name=specs)"
    touch "$prefix/complete"
  fi

  exec env CC="$tools-gcc" CXX="$tools-g++" AR="$tools-ar" \
    "CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_GNU_LINKER=$(realpath "$(dirname "$0")")/portable-cc.sh" "$@"
}

check() {
  local program=$1 headers kind name
  headers=$(objdump --private-headers "$program") || fail "cannot read $program"

  while read -r kind name; do
    case $kind:$name in
      NEEDED:libc.so.6 | NEEDED:libm.so.6 | NEEDED:libdl.so.2 | NEEDED:librt.so.1) ;;
      NEEDED:libpthread.so.0 | NEEDED:libutil.so.1 | NEEDED:ld-linux-*) ;;
      NEEDED:*) fail "$program needs $name, which is not part of glibc" ;;
      RPATH:* | RUNPATH:*) fail "$program searches $name for libraries" ;;
    esac
  done <<<"$headers"

  # Versions without a number, such as GLIBC_ABI_DT_RELR, sort last.
  name=$(grep -o '\bGLIBC_[A-Z0-9_.]*$' <<<"$headers"$'\n'"GLIBC_$glibc" | sort --version-sort | tail -n 1)
  [ "$name" = "GLIBC_$glibc" ] || fail "$program needs $name, which is newer than glibc $glibc"
}

try() {
  as_root=()
  [ "$(id -u)" = 0 ] || as_root=(sudo --preserve-env=CC)
  system=$(mktemp -d)
  trap '"${as_root[@]}" rm -rf "$system"' EXIT
  "$0" run "${as_root[@]}" unshare --net --mount --pid --fork --kill-child \
    "$(dirname "$0")/../tests/packages/archive.sh" "$1" "$system"
}

case ${2:+$1} in
  run) run "${@:2}" ;;
  check) for program in "${@:2}"; do check "$program"; done ;;
  try) try "$2" ;;
  *) fail "usage: scripts/portable.sh run COMMAND... | check PROGRAM... | try ARCHIVE" ;;
esac

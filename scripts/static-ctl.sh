#!/usr/bin/env bash
# Runs a Cargo build, and links its conclavectl a second time as DIRECTORY/conclavectl-static, for the image.
# Both programs come from the same object files, so no dependency is compiled again.
#
#   scripts/static-ctl.sh DIRECTORY cargo build ...
#
# Cargo then calls this script as the wrapper of rustc, and rustc calls it as the linker.
set -euo pipefail

build() {
  local directory glibc
  directory=$(realpath -m "$1")
  shift
  # Before 2.34, glibc loads shared libraries to look up a name.
  glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null || true)
  if ! printf '%s\n' 'glibc 2.34' "$glibc" | sort --version-sort --check=quiet || ! [ -f "$(cc -print-file-name=libc.a)" ]; then
    echo "warning: no static conclavectl is built, because that needs libc.a of glibc 2.34 or later" >&2
    exec "$@"
  fi

  # Cargo does not know the second program. It links again if its own output is missing.
  if [ "$directory/conclavectl" -nt "$directory/conclavectl-static" ]; then
    find "$directory/build" -samefile "$directory/conclavectl" -delete
  fi
  export STATIC_CTL_OUTPUT=$directory/conclavectl-static STATIC_CTL_WRAPPER=${RUSTC_WRAPPER:-env}
  STATIC_CTL_ROLE=compile RUSTC_WRAPPER=$(realpath "$0") exec "$@"
}

compile() {
  if [[ " $* " != *" --crate-name conclavectl "*" --crate-type bin "* ]]; then
    exec "$STATIC_CTL_WRAPPER" "$@"
  fi

  local argument linker=cc
  for argument; do
    if [[ $argument =~ ^(-C)?linker=(.*) ]]; then linker=${BASH_REMATCH[2]}; fi
  done
  STATIC_CTL_ROLE=link_twice STATIC_CTL_LINKER=$linker exec "$STATIC_CTL_WRAPPER" "$@" -C "linker=$0"
}

link_twice() {
  "$STATIC_CTL_LINKER" "$@"

  local arguments=() cxx_library
  while [ $# -gt 0 ]; do
    case $1 in
      -o) shift ;;
      -pie | -nodefaultlibs | -lgcc_s | -Wl,-Bdynamic) ;;
      *) arguments+=("$1") ;;
    esac
    shift
  done
  # A portable build has its own C++ library, but its glibc is too old. So this always uses the system's compiler.
  cxx_library=$(${CXX:-c++} -print-file-name=libstdc++.a)
  cc -static-pie -fPIE -o "$STATIC_CTL_OUTPUT" "${arguments[@]}" -L "$(dirname "$cxx_library")" -x c - <<'SOURCE'
#include <nss.h>
/* Another image's nsswitch.conf may name modules of another glibc, which would crash this program. */
__attribute__((constructor)) static void use_built_in_lookups(void) {
  __nss_configure_lookup("hosts", "files dns");
  __nss_configure_lookup("passwd", "files");
}
SOURCE
}

case ${STATIC_CTL_ROLE:-} in
  compile) compile "$@" ;;
  link_twice) link_twice "$@" ;;
  *) build "$@" ;;
esac

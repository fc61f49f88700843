#!/usr/bin/env bash
# The linker of scripts/portable.sh, which links the C++ library and GCC's unwinder statically.
# rustc and RocksDB's crate name both libraries explicitly, so -static-libstdc++ and -static-libgcc would have no effect.
set -euo pipefail

arguments=()
for argument; do
  case $argument in
    -lstdc++) arguments+=(-l:libstdc++.a) ;;
    -lgcc_s) arguments+=(-lgcc_eh -lgcc) ;;
    *) arguments+=("$argument") ;;
  esac
done
exec "$CC" "${arguments[@]}"

#!/usr/bin/env bash
# Wraps rustc, so that only the server gets link-time optimization. A Cargo profile cannot express that. Each library
# is compiled once, and holds bitcode for the server beside machine code for the other programs.
if [[ " $* " == *" --crate-name conclave "* ]]; then
  exec "$@" -C embed-bitcode=yes -C lto=thin
fi
exec "$@" -C embed-bitcode=yes

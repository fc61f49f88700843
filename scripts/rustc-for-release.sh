#!/usr/bin/env bash
# Wraps rustc, so that only the server gets link-time optimization. A Cargo profile cannot express that. Each library
# is compiled once, and holds bitcode for the server beside machine code for the other programs.
if [[ " $* " == *" --crate-name conclave "* ]]; then
  exec "$@" -C embed-bitcode=yes -C lto=thin
fi

# Only the server links these, so their machine code would be thrown away.
if [[ " $* " =~ " --crate-name conclave_"(api|consul|dns|http2|server|xds)" " ]]; then
  exec "$@" -C embed-bitcode=yes -C linker-plugin-lto
fi
exec "$@" -C embed-bitcode=yes

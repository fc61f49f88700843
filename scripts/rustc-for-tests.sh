#!/usr/bin/env bash
# Wraps rustc, so that a crate's tests compile unoptimized against the optimized libraries. That takes under a third
# of the time, and a Cargo profile cannot express it. Release builds, which have no debug assertions, stay as they are.
if [[ " $* " == *" --test "* && " $* " == *" debug-assertions=on "* ]]; then
  exec "$@" -C opt-level=0
fi
exec "$@"

#!/usr/bin/env bash
# Links Rust with C++20 as RocksDB's crate does, and runs the result on glibc 2.28.
# Usage: scripts/portable.sh run tests/packages/portable.sh
set -euo pipefail
scripts=$(realpath "$(dirname "$0")/../../scripts")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

cat >version.cc <<'SOURCE'
#include <gnu/libc-version.h>
#include <iostream>
#include <thread>
extern "C" void print_version() {
  std::jthread([] {
    try { throw std::runtime_error(gnu_get_libc_version()); } catch (std::exception& error) { std::cout << error.what(); }
  });
}
SOURCE
echo 'extern "C" { fn print_version(); } fn main() { unsafe { print_version() } }' >main.rs
"$CXX" -std=c++20 -fPIC -c version.cc
"$AR" crs libversion.a version.o
link() { rustc main.rs -L . -l static=version -l dylib=stdc++ -C linker="$1" -o "$2"; }

link "$scripts/portable-cc.sh" portable
"$scripts/portable.sh" check portable
libraries=$("$CC" -print-sysroot)/lib64
[ "$("$libraries/ld-2.28.so" --inhibit-cache --library-path "$libraries" ./portable)" = 2.28 ]

# Usage: is_refused PROGRAM REASON
is_refused() { ! "$scripts/portable.sh" check "$1" 2>reason && grep -qF "$2" reason; }
link "$CC" shared
is_refused shared 'not part of glibc'
# glibc has had gettid since 2.30.
echo 'int gettid(void); int main(void) { return gettid(); }' | cc -x c - -o newer
is_refused newer 'newer than glibc 2.28'

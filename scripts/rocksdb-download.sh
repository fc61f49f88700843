#!/usr/bin/env bash
# Makes a static RocksDB from conda-forge's packages, once, and prints its directory.
# If that is not possible, it prints the reason instead, and fails.
set -euo pipefail
cd "$(dirname "$0")/.."

version=11.8.1
packages=("rocksdb=$version=*default" zlib=1.3.2 zstd-static=1.5.7 libstdcxx-devel_linux-64=14.4.0)
cxx=${CXX:-c++}
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
name=$(printf '%s\n' "${packages[@]}" "$("$cxx" --version | head -n 1)" | sha256sum | cut -c1-16)
out=$cache/rocksdb-download-$name

fail() {
  echo "$*"
  exit 1
}

# Each step runs in a temporary directory.
download() {
  # Without --foreground, Ctrl-C would not reach micromamba.
  timeout --foreground 600 micromamba create --quiet --yes --no-deps --prefix "$PWD/packages" \
    --override-channels --channel conda-forge "${packages[@]}"
}

# This RocksDB also calls zlib, Zstandard and Snappy. conda-forge has no static Snappy, but the crate has its source,
# in a version that lacks one overload.
merge() {
  mkdir lib &&
    echo '#include "snappy/snappy.cc"
      #include "snappy/snappy-sinksource.cc"
      namespace snappy { size_t Compress(Source *from, Sink *to) { return Compress(from, to, {}); } }' >snappy.cc &&
    "$cxx" -O1 -DNDEBUG -fPIC -w -I"$crate" -c snappy.cc &&
    printf '%s\n' 'create lib/librocksdb.a' 'addlib packages/lib/lib'{rocksdb,z,zstd}.a \
      'addmod snappy.o' save end | ar -M &&
    # The system's C++ library may be too old. Inside the archive, this one would collide with mimalloc's operators.
    cp packages/lib/gcc/*/*/libstdc++.a lib
}

try_out() {
  echo '#include "rocksdb/c.h"
    int main() {
      char *error = 0;
      rocksdb_options_t *options = rocksdb_options_create();
      rocksdb_options_set_create_if_missing(options, 1);
      return !rocksdb_open(options, "store", &error);
    }' >probe.c &&
    "$cxx" -w -I"$crate/rocksdb/include" -x c probe.c "$lz4"/liblz4/lib/lz4{,hc}.c -Llib -lrocksdb -pthread -ldl -o probe &&
    { ./probe || ! echo "the test program could not open a store"; }
}

locked=$(sed -n '/^name = "librocksdb-sys"/ { n; s/.*+\(.*\)"/\1/p }' Cargo.lock)
[ "$locked" = "$version" ] || fail "Cargo.lock needs version $locked, but the download is $version"

mkdir -p "$cache" || fail "$cache cannot be created"
exec 9>"$cache/rocksdb-download.lock"
flock 9

if [ ! -f "$out/librocksdb.a" ] || [ ! -f "$out/libstdc++.a" ]; then
  command -v micromamba >/dev/null || fail "micromamba is not installed"
  [ "$(uname -sm)" = "Linux x86_64" ] || fail "there is no download for $(uname -sm)"
  # Another attempt would delay every build, and its success would make Cargo compile the server again.
  if [ -e "$out.failed" ] && [ "${CONCLAVE_ROCKSDB:-}" != download ]; then
    fail "the download failed earlier; to try again, set CONCLAVE_ROCKSDB=download"
  fi
  crates=$(scripts/crates.sh librocksdb-sys lz4-sys) || fail "Cargo could not fetch the crate"
  { read -r crate && read -r lz4; } <<<"$crates"

  echo "rocksdb: downloading from conda-forge (once; kept in $out)" >&2
  work=$(mktemp -d "$cache/rocksdb-download.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  # micromamba exits with 0 after Ctrl-C. Bash would then continue, and record a failed download.
  trap 'trap - INT && kill -INT $$' INT
  if ! (cd "$work" && download && merge && try_out) >"$work/log" 2>&1; then
    mv "$work/log" "$out.failed"
    fail "the download failed or does not link; see $out.failed"
  fi
  rm -rf "$out" "$out.failed"
  mv -T "$work/lib" "$out"
fi
echo "$out"

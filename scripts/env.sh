# Sourced by the other scripts: what cargo needs to link RocksDB from the cache instead of compiling it.
#
# A folder that the caller chose (ROCKSDB_LIB_DIR) is kept. CONCLAVE_ROCKSDB=source compiles RocksDB even if it can be
# downloaded, as releases, benchmarks and the long suites do. Once it is compiled, all builds use that archive, because
# each change of archive makes Cargo compile the server again. CONCLAVE_ROCKSDB=download uses the download, or fails.
if ! [[ ${CONCLAVE_ROCKSDB:-} =~ ^(source|download)?$ ]]; then
  echo "rocksdb: CONCLAVE_ROCKSDB is '$CONCLAVE_ROCKSDB', but must be source or download" >&2
  exit 2
fi
scripts/setup.sh build
if [[ ${CONCLAVE_ROCKSDB:-} == source && ${ROCKSDB_LIB_DIR:-} == */rocksdb-download-* ]]; then
  unset ROCKSDB_LIB_DIR
fi
if [ -z "${ROCKSDB_LIB_DIR:-}" ]; then
  if [ "${CONCLAVE_ROCKSDB:-}" = source ]; then
    ROCKSDB_LIB_DIR=$(scripts/rocksdb.sh)
  elif [ "${CONCLAVE_ROCKSDB:-}" != download ] && compiled=$(scripts/rocksdb.sh --cached); then
    ROCKSDB_LIB_DIR=$compiled
  elif download=$(scripts/rocksdb-download.sh); then
    ROCKSDB_LIB_DIR=$download
  elif [ "${CONCLAVE_ROCKSDB:-}" = download ]; then
    echo "rocksdb: $download. To compile it instead, set CONCLAVE_ROCKSDB=source" >&2
    exit 1
  else
    echo "rocksdb: using a build from source, because $download" >&2
    ROCKSDB_LIB_DIR=$(scripts/rocksdb.sh)
  fi
  export ROCKSDB_LIB_DIR
  [ ! -w . ] || scripts/cargo-config.sh "$ROCKSDB_LIB_DIR"
else
  [ ! -w . ] || scripts/cargo-config.sh
fi
export ROCKSDB_STATIC=1

# RUSTFLAGS replaces the flags in .cargo/config.toml, but the simulator needs this one.
if [[ -n ${RUSTFLAGS+set} && $RUSTFLAGS != *tokio_unstable* ]]; then
  export RUSTFLAGS="$RUSTFLAGS --cfg tokio_unstable"
fi

# Huge pages make rustc about a tenth faster. Only its allocator reads this; Conclave's programs use others.
export MALLOC_CONF=${MALLOC_CONF:-thp:always}

#!/usr/bin/env bash
# Builds, and serves one member with its data in a folder that stays: CONCLAVE_DATA, by default ./data.
#
# More flags go to conclave: `scripts/run.sh --log-level=debug`.
set -euo pipefail
cd "$(dirname "$0")/.."
conclave=${CONCLAVE_BIN:-$(PROFILE=dev scripts/build.sh)}
data=${CONCLAVE_DATA:-$PWD/data}
# The server would warn about variables that only the scripts know.
unset CONCLAVE_{BIN,CACHE,DATA,ROCKSDB}

# Consul uses the same port, 2198 in hexadecimal. The member must still start beside it. The state of a bound UDP
# socket is 07, and that of a TCP listener 0A.
if grep -qsE '^ *[0-9]+: [0-9A-F]+:2198 [0-9A-F:]+ (07|0A) ' /proc/net/{tcp,udp}{,6}; then
  echo "Port 8600 is in use. For DNS on another port, run: scripts/run.sh --listen-dns=127.0.0.1:PORT" >&2
elif [ -z "${CONCLAVE_LISTEN_DNS+set}" ]; then
  set -- --listen-dns=127.0.0.1:8600 "$@"
fi

cat >&2 <<TEXT

One member serves clients on http://127.0.0.1:2379, data in $data; Ctrl-C stops it. In another terminal:
    export PATH=$(printf %q "$(realpath "$(dirname "$conclave")")"):\$PATH
    conclavectl put greeting hello
    conclavectl get --prefix greet

Web console: http://127.0.0.1:2379/ui/

TEXT
exec "$conclave" --data-dir="$data" --log-format=console "$@"

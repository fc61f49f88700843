#!/usr/bin/env bash
# Gets the object stores that backups are tried against, once, into a user cache, and prints the folder: versitygw (S3)
# and our own front for Google's dialect from the Go module in tests/stores, and Azurite (Azure) from npm, where there is
# one. The folder is named by what went into it; deleting it is always safe.
set -euo pipefail
cd "$(dirname "$0")/.."

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
# The emulator that Microsoft makes.
azurite=3.38.0
say() { echo "stores: $*" >&2; }
go=$(scripts/setup.sh oracle)

name=$(cd tests/stores && { "$go" version; echo "$azurite"; command -v npm || true; find . -type f | LC_ALL=C sort | xargs sha256sum; } | sha256sum | cut -c1-16)
out=$cache/stores-$name
if [ -x "$out/gcs" ] && [ -x "$out/versitygw" ]; then
  echo "$out"
  exit 0
fi

mkdir -p "$cache"
work=$(mktemp -d "$cache/stores-build.XXXXXX")
trap 'rm -rf "$work"' EXIT
say "building versitygw and gcs, fetching Azurite (once; kept in $out)"
started=$SECONDS
(cd tests/stores && CGO_ENABLED=0 "$go" build -trimpath -o "$work/" ./gcs github.com/versity/versitygw/cmd/versitygw) >&2
if command -v npm >/dev/null 2>&1; then
  # No script of a package is run.
  (cd "$work" && npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$work" "azurite@$azurite") >&2
  cp tests/stores/azurite/container.mjs "$work/"
fi
# Two at once are harmless: the first to rename wins, the other's folder is the same.
mv -T "$work" "$out" 2>/dev/null || [ -x "$out/gcs" ]
say "done in $((SECONDS - started)) s"
echo "$out"

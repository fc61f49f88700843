#!/usr/bin/env bash
# Fails one machine of a deployed site in each way, and prints what its applications lost. Needs root.
# RELEASE=COMMIT tests the programs and packages of a release instead. For the arguments, see `scripts/site.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
scripts/setup.sh chaos
# `make verify` has built the programs already, and sets BUILT to their directory.
[ -n "${BUILT:-}" ] || cargo build --quiet --locked --workspace --bin conclave --bin conclavectl --bin site
built=$(realpath "${BUILT:-${CARGO_TARGET_DIR:-target}/debug}")

# The machines of the site reach no registry, so everything is installed first.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if [ -n "${RELEASE:-}" ]; then
  programs=$(scripts/released.sh "$RELEASE")
  packages=$work
  scripts/clients.sh build "$packages" "$RELEASE"
else
  programs=$built
  packages=$(scripts/clients.sh current)
fi
go=$(scripts/setup.sh oracle)
CGO_ENABLED=0 "$go" -C "$packages/source/go" build -trimpath -o "$work/go" "$PWD/clients/go/internal/site/main.go"
python=$(python3 -c 'import sys; print(sys.executable)')
kazoo=$(scripts/zookeeper.sh kazoo)
consul=$(scripts/applications.sh consul)

# The site stands for five machines with real timeouts, so other work on the host must not starve it.
CONCLAVE_BIN=$programs/conclave CONCLAVECTL_BIN=$programs/conclavectl PYTHONPATH=$packages/python \
  nice -n -5 "$built/site" --go="$work/go" --python="$python" --kazoo="$kazoo" --consul="$consul" "$@"

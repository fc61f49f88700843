#!/usr/bin/env bash
# Does planned work on a deployed site, then fails one machine in each way, and prints what the applications lost. Needs root.
# Last, it counts the requests that fail behind proxies and resolvers. PART=planned, failures or traffic selects one part.
# RELEASE=VERSION tests the programs and packages of a release instead. For the arguments, see `scripts/site.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
[[ ${PART:-} =~ ^(planned|failures|traffic)?$ ]] || { echo "site: PART must be planned, failures or traffic, not $PART" >&2; exit 2; }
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
  scripts/clients.sh build "$packages" "$(scripts/release-commit.sh "$RELEASE")"
else
  programs=$built
  packages=$(scripts/clients.sh current)
fi
go=$(scripts/setup.sh oracle)
python=$(python3 -c 'import sys; print(sys.executable)')
kazoo=$(scripts/zookeeper.sh kazoo)
consul=$(scripts/applications.sh consul)

build_go() { CGO_ENABLED=0 "$go" -C "$packages/source/go" build -trimpath -ldflags=-s -o "$work/$1" "$PWD/$2/main.go"; }

site() {
  # The site stands for five machines with real timeouts, so other work on the host must not starve it.
  local niceness=-5
  if [[ " $* " == *" traffic "* ]]; then
    scripts/setup.sh proxies
    build_go go tests/site/web
  else
    build_go go clients/go/internal/site
  fi
  if [[ " $* " == *" planned "* ]]; then
    build_go pool clients/go/internal/pool
    build_go slow-sync tests/slow-sync
    # One process stands for hundreds of machines. At the highest priority, not even the members get ahead of it.
    niceness=-20
  fi
  CONCLAVE_BIN=$programs/conclave CONCLAVECTL_BIN=$programs/conclavectl PYTHONPATH=$packages/python \
    nice -n "$niceness" "$built/site" --go="$work/go" --pool="$work/pool" --slow-sync="$work/slow-sync" \
    --python="$python" --kazoo="$kazoo" --consul="$consul" "$@"
}

if [[ ${PART:-} =~ planned|traffic ]]; then
  site "$PART" "$@"
elif [ -n "${PART:-}${RELEASE:-}$*" ]; then
  # Arguments select the rounds themselves. Older releases cannot read renewed credentials, or check a program.
  site "$@"
else
  site planned
  site
  site traffic
fi

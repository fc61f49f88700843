#!/usr/bin/env bash
# Installs what the server tests of `make verify` run. They only look these programs up, and fail if one is missing.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/setup.sh chaos
scripts/setup.sh power
scripts/setup.sh programs
scripts/setup.sh dig >/dev/null
scripts/setup.sh haproxy >/dev/null
scripts/setup.sh postgres >/dev/null
scripts/peers.sh >/dev/null
scripts/foreign.sh xds >/dev/null
scripts/clients.sh current >/dev/null

#!/usr/bin/env bash
# Checks the web console. Installs the tools in console/package-lock.json first, and Chromium for the browser.
#
#   scripts/console.sh lint [FILE...]   check the console's types and vendored files, and lint it and the given files
#   scripts/console.sh vendor           copy the libraries that the console loads into console/src/vendor
#   scripts/console.sh test [FILE...]   run the browser tests against real members
#   scripts/console.sh screenshots DIR  save every page in both themes, at laptop and phone width
#   scripts/console.sh scale [--keys N] measure the console's cost; `scripts/measure.sh console` uses a release build
#
# CONCLAVE_BIN selects the server and the conclavectl beside it, and CHROMIUM the browser.
set -euo pipefail
cd "$(dirname "$0")/.."

prepare_browser() {
  scripts/setup.sh browser
  if [ -z "${CONCLAVE_BIN:-}" ]; then
    . scripts/env.sh
    cargo build --locked --workspace --bin conclave --bin conclavectl
    CONCLAVE_BIN=$(realpath "${CARGO_TARGET_DIR:-target}/debug/conclave")
  fi
  export CONCLAVE_BIN
}

PATH=$(scripts/setup.sh node):$PATH
installed=console/node_modules/.installed-lock
# The linter and the tests can start at the same time.
exec 9<console/package.json
flock 9
if ! cmp -s console/package-lock.json "$installed"; then
  (cd console && npm ci --include=dev --no-audit --no-fund >&2)
  cp console/package-lock.json "$installed"
fi
exec 9<&-

action=${1:-}
shift || true
case $action in
  lint)
    (cd console && node_modules/.bin/biome check --error-on-warnings)
    [ $# = 0 ] || console/node_modules/.bin/biome lint --error-on-warnings "$@"
    console/node_modules/.bin/tsc --project console
    node console/tools/vendor.js --check
    ;;
  vendor)
    node console/tools/vendor.js
    ;;
  test)
    prepare_browser
    [ $# != 0 ] || set -- console/tests/*.test.js
    node --test --test-reporter=spec --test-concurrency=2 "$@"
    echo "step passed: console"
    ;;
  screenshots)
    prepare_browser
    node console/tools/screenshots.js "${1:?name a directory for the screenshots}" "${@:2}"
    ;;
  scale)
    prepare_browser
    node console/tools/scale.js "$@"
    ;;
  *)
    sed -n '2,10s/^# \{0,1\}//p' scripts/console.sh >&2
    exit 2
    ;;
esac

#!/usr/bin/env bash
# Prints the commit of a release in tests/releases.txt. Any other argument is taken to be a commit already.
# Usage: release-commit.sh VERSION | first | latest | COMMIT
set -euo pipefail
cd "$(dirname "$0")/.."

awk -v name="${1:?name a release in tests/releases.txt}" '
  /^[^#]/ { commits[$1] = commits["latest"] = $2 }
  END { print (name in commits ? commits[name] : name) }' tests/releases.txt

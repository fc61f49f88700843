#!/usr/bin/env bash
# Lints the shell, Python, Go and JavaScript files that scripts/lint-exempt does not list. Type-checks Python outside tests,
# the web console's source, and the Node.js package with its guide.
# scripts/applications.sh lints the applications of Go frameworks when it builds them.
set -euo pipefail
cd "$(dirname "$0")/.."
linters=$(scripts/setup.sh linters)
actionlint=$(scripts/setup.sh actionlint)
go=$(scripts/setup.sh oracle)

files() {
  git ls-files --cached --others --exclude-standard -- "$@" | sort | comm -23 - <(sort scripts/lint-exempt)
}

files '*.sh' | xargs -r "$linters/shellcheck" --external-sources
files '.github/workflows/*' | xargs -r "$actionlint" -shellcheck="$linters/shellcheck"
files '*.py' | xargs -r "$linters/ruff" check --quiet --no-cache --force-exclude
files '*.py' ':!*tests/*' ':!*_pb2.py' | xargs -r "$linters/mypy" --config-file=clients/python/pyproject.toml --cache-dir="$linters/../mypy-cache"
files '*.go' ':!tests/foreign/go-zero' ':!tests/foreign/kitex' | xargs -r dirname | sort -u | CGO_ENABLED=0 xargs -r -I{} "$go" -C {} vet -trimpath .
files '*.js' '*.mjs' '*.ts' ':!console/*' | xargs scripts/console.sh lint

PATH=$(scripts/setup.sh node):$PATH
node_guide=$(scripts/foreign.sh guide-node)
console/node_modules/.bin/tsc --project "$(dirname "$node_guide")/source"

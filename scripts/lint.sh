#!/usr/bin/env bash
# What a review should not have to talk about.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/setup.sh lint
. scripts/env.sh
cargo fmt --all --check
cargo clippy --locked --workspace --all-targets -- -D warnings
cargo clippy --locked --workspace --test '*' -- -D warnings
scripts/lint-other-languages.sh
scripts/clients.sh check
cargo test --quiet --locked --workspace --test tidy
unformatted=$("$(dirname "$(scripts/setup.sh oracle)")/gofmt" -l clients docs tests)
[ -z "$unformatted" ] || { echo "lint: gofmt $unformatted" >&2; exit 1; }
rustfmt --edition 2024 --check tests/foreign/rust/src/main.rs
echo "step passed: lint"

#!/usr/bin/env bash
# Packs the Helm charts with IMAGE as their default repository.
# Usage: scripts/pack-charts.sh IMAGE DIRECTORY
set -euo pipefail
image=${1:?the image repository is missing}
out=$(realpath -m "${2:?the output directory is missing}")
cd "$(dirname "$0")/.."
helm=$(scripts/setup.sh helm)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cp -r charts/* "$work"
for chart in "$work"/*/; do
  # The cluster's chart leaves the default to the operator.
  sed -i "s|ghcr.io/conclave-dev/conclave|$image|; s|^image: {}|image: {repository: $image}|" "$chart/values.yaml"
  "$helm" package "$chart" --destination "$out" >&2
done

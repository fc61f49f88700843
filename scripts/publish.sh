#!/usr/bin/env bash
# Publishes a release under the owner of a GitHub repository: images and charts to ghcr.io/OWNER, and files to the release page.
#
#   scripts/publish.sh vVERSION DIRECTORY
#
# DIRECTORY has the subdirectories amd64 and arm64, each from scripts/release.sh. Needs docker, gh, and the variables
# GITHUB_REPOSITORY, GITHUB_ACTOR and GH_TOKEN.
set -euo pipefail
tag=${1:?the tag is missing}
built=$(realpath "${2:?the directory is missing}")
cd "$(dirname "$0")/.."

owner=${GITHUB_REPOSITORY%/*}
registry=ghcr.io/${owner,,}
machines=(amd64 arm64)
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
if [ "$tag" != "v$version" ]; then
  echo "publish: the tag is $tag, but Cargo.toml has version $version" >&2
  exit 1
fi
helm=$(scripts/setup.sh helm)
files=$(mktemp -d)
trap 'rm -rf "$files"' EXIT

# Collect and check everything before the first upload.
for machine in "${machines[@]}"; do
  (cd "$built/$machine" && sha256sum --check --strict --quiet SHA256SUMS)
  cp "$built/$machine"/conclave*"$machine".* "$files"
  cp "$built/$machine/conclave-$version.cdx.json" "$files/conclave-$version-$machine.cdx.json"
done
scripts/pack-charts.sh "$registry/conclave" "$files"
(cd "$files" && sha256sum conclave* >SHA256SUMS)

# Usage: push_image KIND NAME. Pushes one image for each processor, and a list of them under the plain version.
push_image() {
  local image=$registry/$2:$version machine
  for machine in "${machines[@]}"; do
    docker load --input "$files/conclave-$version-$1-$machine.tar"
    docker tag "$image" "$image-$machine"
    docker push "$image-$machine"
  done
  docker buildx imagetools create --tag "$image" "${machines[@]/#/$image-}"
}

docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
push_image image conclave
push_image kubeadm etcd

"$helm" registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
for chart in "$files"/*.tgz; do
  "$helm" push "$chart" "oci://$registry/charts"
done

gh release create "$tag" "$files"/* --repo "$GITHUB_REPOSITORY" --verify-tag --title "Conclave $version" \
  --notes "See the [changelog](https://github.com/$GITHUB_REPOSITORY/blob/$tag/CHANGELOG.md)."

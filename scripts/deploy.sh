#!/usr/bin/env bash
# Builds the image and installs the operator and the cluster `orders` into the current kubectl context.
#
#   scripts/deploy.sh                                  # kind or minikube: loads the image into the nodes
#   scripts/deploy.sh registry.example.com/conclave    # any other cluster: pushes the image with Docker
#
# CONCLAVE_BIN names a server that is already built, with conclavectl and conclave-operator in the same directory.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
  echo "deploy: $*" >&2
  exit 1
}
need() { command -v "$1" >/dev/null || fail "$1 is not on the path"; }

[[ $# -le 1 && ${1:-} != -* ]] || fail "usage: scripts/deploy.sh [IMAGE_REPOSITORY]"
repository=${1:-localhost/conclave}
[[ ${repository##*/} != *[:@]* ]] || fail "give the repository without a tag; the tag is the version of this checkout"
need kubectl
need helm
context=$(kubectl config current-context)
case $#:$context in
  1:*) loader=docker ;;
  0:kind-*) loader=kind ;;
  0:minikube) loader=minikube ;;
  *) fail "context $context is neither kind nor minikube; pass an image repository that its nodes can pull from" ;;
esac
need "$loader"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
image=$repository:$(sed -n 's/^appVersion: //p' charts/conclave-cluster/Chart.yaml)
server=${CONCLAVE_BIN:-$(scripts/build.sh conclave conclavectl conclave-operator)}
scripts/image.sh "$work/image.tar" "$image" "$(dirname "$server")"
case $loader in
  kind) kind load image-archive "$work/image.tar" --name "${context#kind-}" ;;
  minikube) minikube image load "$work/image.tar" ;;
  docker)
    docker load --input "$work/image.tar"
    docker push "$image"
    ;;
esac

# The context is named explicitly, because the current one may have changed during the build.
flags=(--install --reset-then-reuse-values --kube-context "$context" --set "image.repository=$repository" --wait)
helm upgrade conclave charts/conclave-operator --namespace conclave-system --create-namespace "${flags[@]}"
helm upgrade orders charts/conclave-cluster "${flags[@]}"
# Helm 3 does not wait for custom resources.
kubectl --context "$context" wait conclavecluster/orders --for=condition=Ready --timeout=5m
helm test orders --kube-context "$context"

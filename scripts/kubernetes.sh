#!/usr/bin/env bash
# Builds the programs of a real Kubernetes from the Go modules in tests/lab, once, into a user cache, and prints the folder.
#
#   scripts/kubernetes.sh                 all of one, and what a cluster needs besides: names and disks. Some nine CPU minutes
#   scripts/kubernetes.sh control-plane   API server, controllers and scheduler of a newer one, without nodes
set -euo pipefail
cd "$(dirname "$0")/.."

module=${1:-kubernetes}
sources=("$module")
programs=(kube-apiserver kube-controller-manager kube-scheduler)
case $module in
  kubernetes)
    sources+=(addons)
    programs+=(kube-proxy kubectl kubelet)
    ;;
  control-plane) ;;
  *)
    echo "kubernetes: which? 'control-plane', or nothing for all" >&2
    exit 2
    ;;
esac

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
say() { echo "kubernetes: $*" >&2; }
go=$(scripts/setup.sh oracle)

name=$(cd tests/lab && { "$go" version; find "${sources[@]}" -type f \( -name '*.go' -o -name 'go.*' \) | LC_ALL=C sort | xargs sha256sum; } | sha256sum | cut -c1-16)
out=$cache/kubernetes-$name
if [ -x "$out/kube-apiserver" ]; then
  echo "$out"
  exit 0
fi

mkdir -p "$cache"
work=$(mktemp -d "$cache/kubernetes-build.XXXXXX")
trap 'rm -rf "$work"' EXIT
version=$(sed -n 's/^\tk8s.io\/kubernetes v//p' "tests/lab/$module/go.mod")
say "building Kubernetes $version (once; kept in $out)"
started=$SECONDS
# A program that does not know its version is refused by the others.
major=${version%%.*} minor=$(echo "$version" | cut -d. -f2)
flags="-s -w"
for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
  flags+=" -X $package.gitVersion=v$version -X $package.gitMajor=$major -X $package.gitMinor=$minor"
done
export CGO_ENABLED=0
(cd "tests/lab/$module" && "$go" build -trimpath -ldflags "$flags" -o "$work/kubernetes" .) >&2
for program in "${programs[@]}"; do ln -s kubernetes "$work/$program"; done
if [ "$module" = kubernetes ]; then
  (cd tests/lab/addons && "$go" build -trimpath -ldflags "-s -w" -o "$work/addons" .) >&2
  for program in coredns provisioner; do ln -s addons "$work/$program"; done
fi
mv -T "$work" "$out" 2>/dev/null || [ -x "$out/kube-apiserver" ]
say "done in $((SECONDS - started)) s"
echo "$out"

#!/usr/bin/env bash
# Installs Kubernetes into the user's cache, once, and prints the directory of its programs.
#
#   scripts/kubernetes.sh lab             all components and CoreDNS, from conda-forge; needs micromamba
#   scripts/kubernetes.sh oldest          the control plane of the oldest version that the manual names, from conda-forge too
#   scripts/kubernetes.sh                 the 1.36 control plane, built from tests/lab with frequent cache consistency checks
#   scripts/kubernetes.sh control-plane   the same for 1.37
set -euo pipefail
# micromamba exits with 0 after Ctrl-C, and its unfinished installation must not count as complete.
trap 'exit 130' INT
cd "$(dirname "$0")/.."

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
say() { echo "kubernetes: $*" >&2; }
module=${1:-kubernetes}
programs=(kube-apiserver kube-controller-manager kube-scheduler)
case $module in
  lab | oldest)
    version=1.34.3
    packages=("kubernetes=$version" coredns=1.8.4)
    if [ "$module" = oldest ]; then
      version=1.33.4
      packages=("kubernetes-server=$version" "kubernetes-client=$version")
    fi
    out=$cache/kubernetes-$version
    # Two suites may ask at the same time.
    mkdir -p "$cache"
    exec 9>"$out.lock"
    flock 9
    if ! [ -e "$out/complete" ]; then
      command -v micromamba >/dev/null || { say "install micromamba to get Kubernetes $version"; exit 1; }
      rm -rf "$out"
      micromamba create --quiet --yes --prefix "$out" --channel conda-forge "${packages[@]}" >&2
      touch "$out/complete"
    fi
    echo "$out/bin"
    exit 0
    ;;
  kubernetes | control-plane) ;;
  *)
    say "usage: scripts/kubernetes.sh [lab | oldest | control-plane]"
    exit 2
    ;;
esac

go=$(scripts/setup.sh oracle)

name=$(cd tests/lab && { "$go" version; find "$module" -type f \( -name '*.go' -o -name 'go.*' \) | LC_ALL=C sort | xargs sha256sum; } | sha256sum | cut -c1-16)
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
mv -T "$work" "$out" 2>/dev/null || [ -x "$out/kube-apiserver" ]
say "done in $((SECONDS - started)) s"
echo "$out"

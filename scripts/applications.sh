#!/usr/bin/env bash
# Installs a program that the compatibility tests run, once, into the user's cache, and prints its path.
#
#   scripts/applications.sh coredns | traefik | patroni | go-client-3.5.0 | etcd-3.4 | etcd-3.5 | etcd-3.6 | etcdctl-3.4
#   scripts/applications.sh consul | consul-go | consul-java | consul-python | consul-spring | consul-template
#   scripts/applications.sh go-zero | kitex | zookeeper-spring
#   scripts/applications.sh haproxy | prometheus | terraform | vault
#   scripts/applications.sh patroni-3.0 | patroni-4.0     a Python that can import the Patroni of Debian 12 or 13
#
# Consul, CoreDNS, Prometheus, Terraform, Traefik, Vault and PostgreSQL come from conda-forge and need micromamba.
# Vault's licence (BUSL 1.1) permits testing. Nothing here is distributed with Conclave.
set -euo pipefail
# micromamba exits with 0 after Ctrl-C, and its unfinished installation must not count as complete.
trap 'exit 130' INT
cd "$(dirname "$0")/.."

name=${1:?name a program}
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
version=$(shopt -s nullglob && cat scripts/applications.sh .python-version "tests/foreign/$name"/{,src/}*.* | sha256sum | cut -c1-16)
out=$cache/application-$name-$version

from_conda() {
  command -v micromamba >/dev/null || { echo "applications: install micromamba to get $*"; exit 1; }
  micromamba create --quiet --yes --prefix "$out" --channel conda-forge "$@"
}

# Unpacks packages of a Debian release into $out/debian, using package lists of its own.
from_debian() {
  mkdir -p "$out/apt/partial" "$out/bin"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $1 main" >"$out/sources.list"
  local apt=(apt-get -qq -o "Dir::Etc::SourceList=$out/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$out/apt"
    -o "Dir::Cache=$out/apt")
  "${apt[@]}" update
  (cd "$out/apt" && "${apt[@]}" download "${@:2}")
  for package in "${@:2}"; do dpkg-deb -x "$out/apt/$package"_*.deb "$out/debian"; done
  rm -r "$out/apt"
}

etcd_from_debian() {
  from_debian "$1" "${2:-etcd-server}"
  mv "$out/debian/usr/bin/${name%-*}" "$out/bin/$name"
  rm -r "$out/debian"
}

# Debian's builds of the compiled libraries fit only that release's Python, so those come from PyPI.
patroni_from_debian() {
  from_debian "$1" patroni python3-{dateutil,dnspython,etcd,six,urllib3}
  python3 -m venv "$out/python"
  "$out/python/bin/pip" -q --disable-pip-version-check install psutil==7.2.2 psycopg2-binary==2.9.13 PyYAML==6.0.5
  printf '#!/bin/sh\nPYTHONPATH="%s" exec "%s" "$@"\n' "$out/debian/usr/lib/python3/dist-packages" \
    "$out/python/bin/python" >"$out/bin/$name"
  chmod +x "$out/bin/$name"
}

# For a release that neither Debian nor conda-forge has. `go install` rejects a module that has replace directives.
from_go_module() {
  local go module=$1
  go=$(scripts/setup.sh oracle)
  mkdir -p "$out/bin"
  printf 'module application\ngo 1.27.0\nrequire %s %s\n' "$module" "$2" >"$out/go.mod"
  CGO_ENABLED=0 "$go" build -C "$out" -mod=mod -trimpath -o "bin/$name" "$module"
}

# Prepares a launcher that runs Java with the program's dependencies, its compiled classes and these arguments.
from_maven() {
  scripts/setup.sh java
  mkdir -p "$out/bin"
  cp "tests/foreign/$name/pom.xml" "$out"
  MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn -q -B -f "$out/pom.xml" dependency:copy-dependencies
  printf '#!/bin/sh\nexec java -XX:TieredStopAtLevel=1 -cp "%s" %s "$@"\n' "$out/classes:$out/target/dependency/*" "$*" >"$out/bin/$name"
  chmod +x "$out/bin/$name"
}

spring_application() {
  from_maven -XX:+UseSerialGC "$1"
  # The compiler would also warn about the libraries' own class files and manifests.
  javac -J-XX:TieredStopAtLevel=1 -proc:none -Xlint:all,-classfile,-path -Werror -cp "$out/target/dependency/*" \
    -d "$out/classes" "tests/foreign/$name"/src/*.java
}

# These are linted here, because `go vet` in `make lint` would have to download and compile the framework.
go_framework_application() {
  local go
  go=$(scripts/setup.sh oracle)
  CGO_ENABLED=0 "$go" build -C "tests/foreign/$name" -trimpath "$@" -o "$out/bin/$name"
  CGO_ENABLED=0 "$go" vet -C "tests/foreign/$name" -trimpath "$@"
}

mkdir -p "$cache"
exec 9>"$out.lock"
flock 9
if ! [ -e "$out/complete" ]; then
  rm -rf "$out"
  case $name in
    consul) from_conda consul=1.7.3 ;;
    consul-python)
      python3 -m venv "$out"
      "$out/bin/pip" -q --disable-pip-version-check install py-consul==1.9.0
      { echo "#!$out/bin/python" && cat "tests/foreign/$name/main.py"; } >"$out/bin/$name"
      chmod +x "$out/bin/$name"
      ;;
    consul-java) from_maven ;;
    consul-spring) spring_application shop.Shop ;;
    zookeeper-spring) spring_application billing.Billing ;;
    go-zero) go_framework_application -tags=no_k8s ;;
    kitex) go_framework_application ;;
    consul-template) from_go_module github.com/hashicorp/consul-template v0.41.1 ;;
    haproxy)
      program=$(scripts/setup.sh haproxy)
      mkdir -p "$out/bin"
      ln -s "$program" "$out/bin/$name"
      ;;
    terraform) from_conda terraform=1.5.7 ;;
    vault) from_conda vault=2.0.1 ;;
    coredns) from_conda coredns=1.8.4 ;;
    prometheus) from_conda prometheus=2.34.0 ;; # Debian's build omits Consul discovery.
    traefik) from_conda traefik=3.7.1 ;;
    patroni)
      from_conda postgresql=17
      python3 -m venv "$out/python"
      "$out/python/bin/pip" -q --disable-pip-version-check install 'patroni[consul,etcd3,psycopg2-binary]==4.1.6'
      ln -s ../python/bin/patroni "$out/bin/patroni"
      ;;
    patroni-3.0) patroni_from_debian bookworm ;;
    patroni-4.0) patroni_from_debian trixie ;;
    go-client-3.5.0 | consul-go) CGO_ENABLED=0 "$(scripts/setup.sh oracle)" build -C "tests/foreign/$name" -trimpath -o "$out/bin/$name" ;;
    etcd-3.4) etcd_from_debian bookworm ;;
    etcdctl-3.4) etcd_from_debian bookworm etcd-client ;;
    etcd-3.5) etcd_from_debian trixie ;;
    etcd-3.6) from_go_module go.etcd.io/etcd/server/v3 v3.6.17 ;;
    *) echo "applications: unknown program $name"; exit 2 ;;
  esac >&2
  touch "$out/complete"
fi
echo "$out/bin/$name"

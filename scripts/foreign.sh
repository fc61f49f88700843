#!/usr/bin/env bash
# Gets a client of etcd that others made, from its own registry and as it is, once, into a user cache, and prints the
# program to run. The folder is named by what went into it; deleting it is always safe.
#
#   scripts/foreign.sh python        `etcd3` from PyPI, and what tests/foreign/python does with it
#   scripts/foreign.sh node          `etcd3` from npm, the same
#   scripts/foreign.sh rust          `etcd-client` from crates.io, the same
#   scripts/foreign.sh xds           `grpcio` from PyPI, as an xDS client
#   scripts/foreign.sh etcdctl-3.4   Debian 12's etcd-client
#   scripts/foreign.sh etcdctl-3.5   from the Go module proxy
#   scripts/foreign.sh guide-go      what docs/clients/go shows, one of whose files is to be named to the program; so with
#                                    guide-python and guide-java
#   scripts/foreign.sh guide-node    the same for the program of docs/clients/node.md, with clients/node from `npm pack`
#
# Where something that it needs is not to be had, it prints what, and ends with code 69.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/find-only.sh

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
say() { echo "foreign: $*" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }
without() { echo "$*"; exit 69; }

# A Python of its own in this folder, with these packages.
python_with() {
  local folder=$1
  shift
  scripts/setup.sh python || without "Python $(cat .python-version) with venv"
  python3 -m venv "$folder" >&2
  "$folder/bin/python" -m pip -q --disable-pip-version-check install "$@" >&2
}

# A program that runs this line of shell in its own folder.
run_by() {
  printf '#!/bin/sh\ncd "$(dirname "$0")" && exec %s\n' "$1" >"$work/run"
  chmod +x "$work/run"
}

get_python() {
  python_with "$work/python" -r tests/foreign/python/requirements.txt
  cp tests/foreign/python/visit.py "$work/"
  run_by 'python/bin/python visit.py "$@"'
}

get_node() {
  has npm || without npm
  find tests/foreign/node -maxdepth 1 -type f -exec cp -t "$work" {} +
  # No script of a package is run.
  (cd "$work" && npm install --silent --no-audit --no-fund --ignore-scripts) >&2
  run_by 'node visit.mjs "$@"'
}

get_rust() {
  # Its build script wants a protoc, and there is one in PyPI.
  python_with "$work/tools" grpcio-tools==1.86.1
  printf '#!/bin/sh\nexec "%s/tools/bin/python" -m grpc_tools.protoc "$@"\n' "$work" >"$work/protoc"
  chmod +x "$work/protoc"
  PROTOC=$work/protoc cargo build --quiet --locked --manifest-path tests/foreign/rust/Cargo.toml --target-dir "$work/target" >&2
  mv "$work/target/debug/visit" "$work/run"
  rm -rf "$work/target" "$work/tools" "$work/protoc"
}

get_etcdctl-3.4() {
  has apt-get && has dpkg-deb || without "apt-get (etcdctl 3.4 is Debian's)"
  scripts/setup.sh keyring
  cp "$(scripts/applications.sh etcdctl-3.4)" "$work/run"
}

get_etcdctl-3.5() {
  (cd tests/foreign/etcdctl-3.5 && CGO_ENABLED=0 "$go" build -trimpath -o "$work/run" go.etcd.io/etcd/etcdctl/v3) >&2
}

get_xds() {
  python_with "$work/python" -r tests/foreign/xds/requirements.txt
  cp tests/foreign/xds/balance.py "$work/"
  run_by 'python/bin/python balance.py'
}

get_guide-go() {
  (cd docs/clients/go && CGO_ENABLED=0 "$go" build -trimpath -o "$work/" ./lock ./discovery ./election) >&2
  run_by '"./$(dirname "$1")"'
}

get_guide-python() {
  python_with "$work/python" -r docs/clients/python/requirements.txt
  cp docs/clients/python/*.py "$work/"
  run_by 'python/bin/python "$1"'
}

get_guide-java() {
  scripts/setup.sh java || without "JDK with Maven"
  cp -r docs/clients/java/{pom.xml,src} "$work/"
  (cd "$work" && mvn -q -B compile dependency:copy-dependencies) >&2
  # These flags halve what a short run costs.
  run_by 'java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "target/classes:target/dependency/*" "conclave.example.$(basename "$1" .java)"'
}

get_guide-node() {
  has npm || without npm
  # The type checker reads this copy, which finds the dependencies in its parent directory.
  cp -r clients/node "$work/source"
  cp clients/node/tests/*.js "$work/"
  awk '/^```/ { is_wanted = $0 == "```js"; next } is_wanted' "$page" | tee "$work/scheduler.js" >"$work/source/scheduler.js"
  echo '{ "type": "module" }' >"$work/package.json"
  (cd "$work" && npm install --silent --no-audit --no-fund --ignore-scripts "./$(npm pack --silent ./source)" @types/node@26) >&2
  run_by 'node "$1"'
}

client=${1:-} folder=tests/foreign/${1:-} page=
case $client in
  python | node | rust | xds | etcdctl-3.4) ;;
  etcdctl-3.5) go=$(scripts/setup.sh oracle) ;;
  guide-go) go=$(scripts/setup.sh oracle) folder=docs/clients/go ;;
  guide-python | guide-java) folder=docs/clients/${client#guide-} ;;
  guide-node) folder=clients/node page=docs/clients/node.md ;;
  *)
    sed -n '2,15s/^# \{0,1\}//p' "$0" >&2
    exit 2
    ;;
esac
# Without what comes of running a program where it stands.
# A client that is only fetched has no folder.
[ -d "$folder" ] || folder=
sources=$(find scripts/foreign.sh .python-version ${folder:+"$folder"} ${page:+"$page"} \( -name node_modules -o -name target -o -name __pycache__ -o -name venv \) -prune \
  -o -type f -print | LC_ALL=C sort)
name=$(xargs cat <<<"$sources" | sha256sum | cut -c1-16)
out=$cache/foreign-$client-$name
if ! [ -x "$out/run" ]; then
  before_installing "the client $client"
  mkdir -p "$cache"
  work=$(mktemp -d "$cache/foreign-build.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  say "getting the client $client (once; kept in $out)"
  "get_$client"
  # Two at once are harmless: the first to rename wins, the other's folder is the same.
  mv -T "$work" "$out" 2>/dev/null || [ -x "$out/run" ]
fi
echo "$out/run"

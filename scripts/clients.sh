#!/usr/bin/env bash
# Maintains the Go and Python packages under clients/. Tools are installed into a user cache.
#
#   scripts/clients.sh generate                regenerate their code from proto/proto/conclave/v1
#   scripts/clients.sh check                   fail if that code is out of date
#   scripts/clients.sh build DIR [COMMIT]      install both packages, their examples and their tests into DIR
#   scripts/clients.sh current                 the same for the checkout, once, in the cache; prints the directory
#   scripts/clients.sh examples DIR HOST:PORT  after `build DIR`, run the examples of the guides and the packages
#   scripts/clients.sh testing DIR CONCLAVE    after `build DIR`, run the Go and Python tests of the testing guide
#   scripts/clients.sh java DIR                generate Java stubs and compile them into DIR, beside jetcd
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/find-only.sh

# Generated Python needs a protobuf at least as new as its generator, so this is the oldest supported version.
generator=grpcio-tools==1.86.1
# Its pip selects compiled packages for the Python that created it.
tools=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}/client-tools-$(python3 --version | cut -d' ' -f2)
go=$(scripts/setup.sh oracle)
export CGO_ENABLED=0

pip_install() {
  scripts/setup.sh python
  mkdir -p "$tools"
  (
    flock 9
    [ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
    "$tools/bin/pip" -q --disable-pip-version-check install "$@"
  ) 9>"$tools/lock"
}

# Runs a holder program until its output is closed, and checks that it got the lock twice.
takes_turns() {
  [ "$(timeout 120 "$@" 2>holder.log | head -n 6 | uniq | wc -l)" -ge 2 ] || { cat holder.log >&2; return 1; }
}

build_go() {
  "$go" -C "$1/source/go" build -trimpath -ldflags=-s -o "$1/go-holder" ./examples/holder
  "$go" -C "$1/source/go" test -trimpath -ldflags=-s -vet=off -c -o "$1/go-tests"
}

# Prints the testing guide's code in the language $1.
testing_guide() {
  awk -v language="$1" '/^```/ { is_wanted = substr($0, 4) == language; next } is_wanted' docs/clients/testing.md
}

build_testing_guide() {
  mkdir -p "$1/source/go/guide" "$1/guide"
  testing_guide go >"$1/source/go/guide/ledger_test.go"
  "$go" -C "$1/source/go" test -trimpath -ldflags=-s -vet=off -c -o "$1/guide/go-test" ./guide
  testing_guide python >"$1/guide/test_ledger.py"
  pip_install --no-compile --upgrade --target "$1/pytest" 'pytest==9.*'
}

# Writes the generated code of both packages below a temporary directory, $scratch.
generate_in_scratch() {
  local module=module=github.com/conclave-dev/conclave
  pip_install "$generator"
  GOBIN=$tools/bin "$go" install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
  GOBIN=$tools/bin "$go" install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2

  scratch=$(mktemp -d)
  trap 'rm -r "$scratch"' EXIT
  mkdir -p "$scratch/clients/python"
  protoc --go_out="$module:$scratch" --go-grpc_out="$module:$scratch"
  protoc --python_out="$scratch/clients/python" --pyi_out="$scratch/clients/python" clients/python/conclave/_etcd.proto
}

protoc() {
  PATH=$tools/bin:$PATH python -m grpc_tools.protoc -I proto/proto -I clients/python "$@" proto/proto/conclave/v1/*.proto
}

# Lists the generated files below the directory $1, relative to it.
generated_files() {
  env --chdir="$1" find clients/go clients/python/conclave -name '*.pb.go' -o -name '*_pb2.py' -o -name '*_pb2.pyi' | sort
}

generated_checksums() {
  generated_files "$1" | env --chdir="$1" xargs -r sha256sum
}

case ${1:-} in
  generate)
    generate_in_scratch
    # This also removes the code of a deleted proto file.
    generated_files . | xargs -r rm
    cp -R "$scratch/clients" .
    ;;
  check)
    generate_in_scratch
    if ! diff <(generated_checksums .) <(generated_checksums "$scratch") >&2; then
      echo "clients: the generated code is out of date; run make generate" >&2
      exit 1
    fi
    ;;
  build)
    mkdir -p "${2:?build needs a directory}"
    out=$(realpath "$2")
    # From a copy, because setuptools writes into the source directory.
    rm -rf "$out/source"
    mkdir "$out/source"
    if [ -n "${3:-}" ]; then
      git archive "$3:clients" | tar -x -C "$out/source"
    else
      cp -RT clients "$out/source"
      "$go" -C "$out/source/go" build -trimpath -o "$out/go-driver" ./internal/driver
      "$go" -C "$out/source/go" build -trimpath -ldflags=-s -o "$out/go-fleet" ./internal/fleet
      build_testing_guide "$out"
    fi
    build_go "$out"
    pip_install --no-compile --no-warn-conflicts --upgrade --target "$out/python" "$out/source/python" gevent
    ;;
  current)
    digest=$({
      python3 --version
      testing_guide go
      testing_guide python
      find scripts/clients.sh clients \( -path clients/node -o -name __pycache__ -o -name '.*' \) -prune -o -type f -exec sha256sum {} + | LC_ALL=C sort
    } | sha256sum | cut -c1-16)
    out=$(dirname "$tools")/client-packages-$digest
    if ! [ -e "$out/complete" ]; then
      before_installing "the build of the Go and Python packages"
      mkdir -p "$out"
      flock "$out" scripts/clients.sh build "$out" >&2
      touch "$out/complete"
    fi
    echo "$out"
    ;;
  examples)
    out=$(realpath "${2:?examples needs a directory}")
    endpoint=${3:?examples needs the address of a member}
    mkdir -p "$out/app"
    sed "s/127.0.0.1:2379/$endpoint/" docs/clients/{go,python}.md | awk -v app="$out/app" '
      /^```/ { file = $0 == "```go" ? app "/guide" NR ".go" : $0 == "```python" ? app "/guide" NR ".py" : ""; next }
      file { print > file }'
    cd "$out/app"

    "$go" mod init example.test/app
    "$go" mod edit -replace "github.com/conclave-dev/conclave/clients/go=$out/source/go"
    "$go" mod tidy
    for example in guide*.go; do
      "$go" build -trimpath -o bin/app "$example"
      timeout 120 bin/app
    done

    export PYTHONPATH=$out/python
    for example in guide*.py; do
      timeout 120 python3 "$example"
      grep -q asyncio "$example" || timeout 120 python3 -m gevent.monkey "$example"
    done

    takes_turns "$out/go-holder" "$endpoint" go
    takes_turns python3 "$out/source/python/examples/holder.py" "$endpoint" python
    ;;
  testing)
    out=$(realpath "${2:?testing needs a directory}")
    PATH=$(dirname "${3:?testing needs the path of conclave}"):$PATH
    "$out/guide/go-test" -test.timeout=2m
    PYTHONPATH=$out/python:$out/pytest timeout 120 python3 -m pytest -q -p no:cacheprovider "$out/guide"
    ;;
  java)
    out=$(realpath "${2:?java needs a directory}")
    guide=$(scripts/foreign.sh guide-java)
    ln -sfn "$(dirname "$guide")/target/dependency" "$out/lib"
    platform=linux-$(uname -m | sed s/aarch64/aarch_64/)
    # These match the protobuf and gRPC runtimes that jetcd brings.
    for artifact in com.google.protobuf:protoc:3.25.8 io.grpc:protoc-gen-grpc-java:1.82.0; do
      mvn -q -B dependency:copy -Dartifact="$artifact:exe:$platform" -DoutputDirectory="$out" -Dmdep.stripVersion
    done
    chmod +x "$out"/*.exe
    "$out/protoc-$platform.exe" --plugin=protoc-gen-grpc-java="$out/protoc-gen-grpc-java-$platform.exe" \
      -I proto/proto --java_out="$out" --grpc-java_out="$out" proto/proto/conclave/v1/*.proto
    javac -J-XX:TieredStopAtLevel=1 -cp "$out/lib/*" -d "$out" "$out"/dev/conclave/v1/*.java tests/foreign/java/GeneratedStubs.java
    ;;
  *)
    sed -n '2,10s/^# \{0,1\}//p' "$0" >&2
    exit 2
    ;;
esac

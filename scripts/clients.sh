#!/usr/bin/env bash
# Maintains the Go and Python packages under clients/. Tools are installed into a user cache.
#
#   scripts/clients.sh generate    regenerate their code from proto/proto/conclave/v1
#   scripts/clients.sh build DIR   install both packages, their examples and their tests into DIR
#   scripts/clients.sh java DIR    generate Java stubs and compile them into DIR, beside jetcd
set -euo pipefail
cd "$(dirname "$0")/.."

# Generated Python needs a protobuf at least as new as its generator, so this is the oldest supported version.
generator=grpcio-tools==1.71.2
tools=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}/client-tools
go=$(scripts/setup.sh oracle)
export CGO_ENABLED=0

pip_install() {
  mkdir -p "$tools"
  (
    flock 9
    [ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
    "$tools/bin/pip" -q --disable-pip-version-check install "$@"
  ) 9>"$tools/lock"
}

case ${1:-} in
  generate)
    pip_install "$generator"
    GOBIN=$tools/bin "$go" install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.11
    GOBIN=$tools/bin "$go" install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.0
    protoc() { PATH=$tools/bin:$PATH python -m grpc_tools.protoc -I proto/proto -I clients/python "$@" proto/proto/conclave/v1/*.proto; }
    module=module=github.com/conclave-dev/conclave
    protoc --go_out="$module:." --go-grpc_out="$module:."
    protoc --python_out=clients/python --pyi_out=clients/python clients/python/conclave/_etcd.proto
    ;;
  build)
    out=$(realpath "${2:?build needs a directory}")
    "$go" -C clients/go build -trimpath -o "$out/go-holder" ./examples/holder
    "$go" -C clients/go test -trimpath -vet=off -c -o "$out/go-tests"
    # From a copy, because setuptools writes into the source directory.
    cp -RT clients/python "$out/source"
    pip_install --no-compile --no-warn-conflicts --target "$out/python" "$out/source"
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
    sed -n '2,6s/^# \{0,1\}//p' "$0" >&2
    exit 2
    ;;
esac

#!/usr/bin/env bash
# Installs ZooKeeper or one of its clients, once, into the user's cache, and prints the program to run.
#
#   scripts/zookeeper.sh jars    `java` with ZooKeeper 3.9 (server, client and zkCli) and Curator on its class path
#   scripts/zookeeper.sh java    the same, with the compiled programs of tests/foreign/zookeeper/java
#   scripts/zookeeper.sh kafka   `java` with Kafka 3.9 on its class path
#   scripts/zookeeper.sh kazoo   `python` with kazoo
#   scripts/zookeeper.sh go      the program in tests/foreign/zookeeper/go
set -euo pipefail
cd "$(dirname "$0")/.."

name=${1:?name a program}
sources=tests/foreign/zookeeper
cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}
case $name in
  jars | kafka) inputs=("$sources/$name/pom.xml") ;;
  java) inputs=("$sources"/jars/pom.xml "$sources"/java/*) ;;
  kazoo) inputs=("$sources/kazoo/requirements.txt" .python-version) ;;
  go) inputs=("$sources"/go/*) ;;
  *) echo "zookeeper: unknown program $name" >&2; exit 2 ;;
esac
out=$cache/zookeeper-$name-$(cat scripts/zookeeper.sh "${inputs[@]}" | sha256sum | cut -c1-16)

write_launcher() {
  printf '#!/bin/sh\nexec %s "$@"\n' "$1" >"$out/run"
  chmod +x "$out/run"
}

write_java_launcher() {
  write_launcher "java -Dorg.slf4j.simpleLogger.defaultLogLevel=error -cp '$1'"
}

mkdir -p "$cache"
exec 9>"$out.lock"
flock 9
if ! [ -e "$out/complete" ]; then
  rm -rf "$out"
  mkdir "$out"
  case $name in
    jars | kafka)
      scripts/setup.sh java
      cp "${inputs[@]}" "$out"
      MAVEN_OPTS="${MAVEN_OPTS:-} -XX:TieredStopAtLevel=1" mvn -q -B -f "$out" dependency:copy-dependencies \
        -DoutputDirectory=lib -DexcludeGroupIds=ch.qos.logback
      write_java_launcher "$out/lib/*"
      ;;
    java)
      jars=$(scripts/zookeeper.sh jars)
      javac -J-XX:TieredStopAtLevel=1 -proc:none -cp "${jars%/run}/lib/*" -d "$out/classes" "$sources"/java/*.java
      write_java_launcher "$out/classes:${jars%/run}/lib/*"
      ;;
    kazoo)
      python3 -m venv "$out/python"
      "$out/python/bin/pip" -q --disable-pip-version-check install -r "${inputs[0]}"
      write_launcher "'$out/python/bin/python'"
      ;;
    go) CGO_ENABLED=0 "$(scripts/setup.sh oracle)" build -C "$sources/go" -trimpath -o "$out/run" ;;
  esac >&2
  touch "$out/complete"
fi
echo "$out/run"

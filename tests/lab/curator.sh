#!/usr/bin/env bash
# Packs an image with a small Java runtime, Curator, and the programs of tests/foreign/zookeeper/java.
# Usage: curator.sh OUT.tar
set -euo pipefail
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

jars=$(scripts/zookeeper.sh jars)
programs=$(scripts/zookeeper.sh java)
modules=java.management,java.naming,java.security.jgss,java.security.sasl,jdk.crypto.ec,jdk.unsupported
jlink -J-XX:TieredStopAtLevel=1 --add-modules "$modules" --output "$work/java"
tests/lab/example.sh "$1" docker.io/lab/curator:1 "$work/java" "${jars%/run}/lib" "${programs%/run}/classes"

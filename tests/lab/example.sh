#!/usr/bin/env bash
# Packs the counterpart of docs/kubernetes/examples/Dockerfile, with this machine's Python, and with etcd for tests/lab/bitnami.
# Usage: example.sh OUT.tar CONCLAVECTL ETCD
set -euo pipefail
umask 022
out=$1 conclavectl=$2 etcd=$3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir "$work/root"
tools=(/usr/bin/{python3,getent,sleep})
modules=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
mapfile -t libraries < <(ldd "${tools[@]}" "$conclavectl" | grep -oP '/\S+(?= \()' | sort -u)
tar --create --dereference --exclude={__pycache__,'config-*',test} -C / "${tools[@]#/}" "${libraries[@]#/}" "${modules#/}" |
  tar --extract -C "$work/root"
strip -o "$work/root/usr/bin/conclavectl" "$conclavectl"
strip -o "$work/root/usr/bin/etcd" "$etcd"

tar -C "$work/root" -cf "$work/layer.tar" .
sum=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
cat >"$work/config.json" <<J
{"architecture": "amd64", "os": "linux", "config": {"User": "65532:65532", "Env": ["PATH=/usr/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$sum"]}}
J
echo '[{"Config": "config.json", "RepoTags": ["docker.io/lab/example:1"], "Layers": ["layer.tar"]}]' >"$work/manifest.json"
tar -C "$work" -cf "$out" manifest.json config.json layer.tar

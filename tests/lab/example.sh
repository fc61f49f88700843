#!/usr/bin/env bash
# Packs an application's image from this machine's Python and any further programs. A directory is copied to /opt.
# Usage: example.sh OUT.tar NAME [PROGRAM|DIRECTORY...]
set -euo pipefail
umask 022
out=$1 name=$2
shift 2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

mkdir "$work/root"
tools=(/usr/bin/{python3,getent,sleep})
modules=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
mapfile -t linked < <(find -H "${tools[@]}" "$@" -type f \( -executable -o -name '*.so' \))
mapfile -t libraries < <(ldd "${linked[@]}" 2>/dev/null | grep -oP '(?<=\s)/(usr/)?lib\S+(?= \()' | sort -u)
tar --create --dereference --exclude={__pycache__,'config-*',test} -C / "${tools[@]#/}" "${libraries[@]#/}" "${modules#/}" |
  tar --extract -C "$work/root"
# A newer compiler keeps its runtime in a directory that only this machine's ld.so.cache names.
{ ldd "${linked[@]}" 2>/dev/null || true; } | awk '$1 ~ /^lib(stdc\+\+|gcc_s)\./ { print $3 }' | sort -u |
  xargs -r cp --dereference --target-directory="$work/root/usr/lib"
for path; do
  if [ -d "$path" ]; then
    mkdir -p "$work/root/opt"
    cp --recursive --dereference "$path" "$work/root/opt"
  else
    strip -o "$work/root/usr/bin/${path##*/}" "$path"
  fi
done

tar -C "$work/root" -cf "$work/layer.tar" .
sum=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
cat >"$work/config.json" <<J
{"architecture": "amd64", "os": "linux", "config": {"User": "65532:65532", "Env": ["PATH=/usr/bin"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$sum"]}}
J
printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$name" >"$work/manifest.json"
tar -C "$work" -cf "$out" manifest.json config.json layer.tar

#!/usr/bin/env bash
# Packs built programs and the libraries that they need into a container image, without a daemon and without a registry:
#
#   scripts/image.sh OUT.tar NAME:TAG FOLDER     programs from FOLDER, for example $CARGO_TARGET_DIR/release
#   scripts/image.sh OUT.tar NAME:TAG FOLDER 0:0 the same for root, which kubeadm's manifest needs
#
# OUT.tar is what `docker load`, `ctr images import` and `skopeo copy docker-archive:` take. The same programs give the same
# bytes. There is no shell in it, and its user may do nothing: what a member writes goes to volumes.
set -euo pipefail
umask 022
out=$(realpath -m "$1") name=$2 folder=$(realpath "$3") user=${4:-65532:65532}
programs=(conclave conclavectl conclave-operator)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
mkdir -p "$root"/{usr/bin,etc/ssl/certs,tmp,var/lib/conclave}

# The image has no ld.so.cache, so a library from elsewhere, such as a newer compiler's, must lie beside glibc too.
libraries=$(dirname "$(ldd "$folder/conclave" | awk '$1 == "libc.so.6" { print $3 }')")
for program in "${programs[@]}"; do
  strip -o "$root/usr/bin/$program" "$folder/$program"
  # The loader is listed by its full path alone.
  ldd "$folder/$program" | awk -v libraries="$libraries" '$1 ~ /^\// { print $1, $1; next } $2 == "=>" { print $3, libraries "/" $1 }'
done | sort -u | while read -r from to; do
  install -D "$from" "$root$to"
done
# Applications take this program into their own images, which may have no glibc.
if [ "$folder/conclavectl" -nt "$folder/conclavectl-static" ]; then
  echo "warning: $folder has no current conclavectl-static, so the image's conclavectl will not run on Alpine or scratch" >&2
else
  strip -o "$root/usr/bin/conclavectl" "$folder/conclavectl-static"
fi
# Manifests that were written for etcd's image use these names and paths.
mkdir -p "$root/usr/local/bin"
for directory in usr/bin usr/local/bin; do
  ln --symbolic --relative "$root/usr/bin/conclave" "$root/$directory/etcd"
  ln --symbolic --relative "$root/usr/bin/conclavectl" "$root/$directory/etcdctl"
done
echo 'conclave:x:65532:65532::/:' >"$root/etc/passwd"
echo 'conclave:x:65532:' >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
# For backups to a cloud and traces over TLS.
if [ -e /etc/ssl/certs/ca-certificates.crt ]; then cp --dereference /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"; fi
chmod 1777 "$root/tmp"

pack() { tar --sort=name --mtime=@0 --numeric-owner "$@"; }
pack --owner=0 --group=0 -C "$root" --exclude=./var/lib/conclave -cf "$work/layer.tar" .
pack --owner=65532 --group=65532 -C "$root" -rf "$work/layer.tar" ./var/lib/conclave
sum=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
case $(uname -m) in
  x86_64) machine=amd64 ;;
  aarch64) machine=arm64 ;;
  *) machine=$(uname -m) ;;
esac
cat >"$work/config.json" <<J
{"architecture": "$machine", "os": "linux", "created": "1970-01-01T00:00:00Z",
 "config": {"User": "$user", "Env": ["PATH=/usr/bin"], "Entrypoint": ["/usr/bin/conclave"],
  "WorkingDir": "/var/lib/conclave", "Healthcheck": {"Test": ["CMD", "/usr/bin/conclavectl", "endpoint", "health"]},
  "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}}, "Labels": {
   "org.opencontainers.image.title": "conclave", "org.opencontainers.image.version": "${name##*:}",
   "org.opencontainers.image.description": "A coordination service that speaks the etcd v3 API",
   "org.opencontainers.image.licenses": "Apache-2.0"}},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$sum"]}}
J
echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name\"], \"Layers\": [\"layer.tar\"]}]" >"$work/manifest.json"
pack --owner=0 --group=0 -C "$work" -cf "$out" manifest.json config.json layer.tar
echo "image: $name, $(($(stat -c %s "$out") >> 20)) MiB, in $out" >&2

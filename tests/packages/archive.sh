#!/usr/bin/env bash
# Serves a put and a lock from a portable archive, in a root directory that has no library but glibc 2.28.
# `scripts/portable.sh try` runs this in new namespaces, with the archive and an empty directory.
set -euo pipefail
root=$2
libraries=$("$CC" -print-sysroot)/lib64

mkdir "$root"/{dev,etc,lib64,proc,tmp}
tar -C "$root" --strip-components=1 -xzf "$1"
cp --dereference "$libraries"/{ld-linux*,lib{c,m,dl,rt,pthread,util,nss_files}.so.*} "$root/lib64"
ln --symbolic lib64 "$root/lib"
echo 'hosts: files' >"$root/etc/nsswitch.conf"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
cp --archive /dev/{null,urandom} "$root/dev"
mount -t proc proc "$root/proc"
ip link set lo up
[[ $(chroot "$root" /lib64/libc.so.6) == *"version 2.28"* ]]

conclavectl() { timeout 60 chroot "$root" /bin/conclavectl "$@"; }
chroot "$root" /bin/conclave --data-dir=/data &
until conclavectl put greeting hello; do
  ((SECONDS < 60))
  sleep 0.2
done
[ "$(conclavectl lock scheduler -- /bin/conclavectl get --print-value-only greeting)" = hello ]

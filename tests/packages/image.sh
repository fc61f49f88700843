#!/usr/bin/env bash
# The programs of a container image with its files and nothing else, as its user: image.sh FILES
#
# scripts/packages.sh calls it in namespaces of its own, which end with it.
set -euo pipefail
files=$1
# What every container gets besides.
mkdir "$files"/{proc,dev}
mount -t proc proc "$files/proc"
mount -t tmpfs tmpfs "$files/dev"
for device in null random urandom; do cp --archive "/dev/$device" "$files/dev"; done
echo '127.0.0.1 localhost' >"$files/etc/hosts"
ip link set lo up
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start

inside() {
  env --ignore-environment PATH=/usr/bin \
    unshare --root="$files" --wd=/var/lib/conclave --setgid=65532 --setuid=65532 "$@"
}
inside conclave --version
inside conclave-operator --version
inside conclave --listen-dns=127.0.0.1:53 >"$files/log" 2>&1 &
until inside conclavectl endpoint health 2>/dev/null; do
  [ $SECONDS -lt 30 ] || { cat "$files/log"; exit 1; }
  sleep 0.2
done
inside conclavectl put greeting hello
[ "$(inside conclavectl get --print-value-only greeting)" = hello ]

# An application's image may be empty. The copy must still resolve names and run a program.
inside conclavectl service register store 127.0.0.1:2379 --detach
inside conclavectl copy-self /tmp
scratch=$files/tmp
mkdir "$scratch"/{etc,proc,dev}
for directory in proc dev; do mount --bind "$files/$directory" "$scratch/$directory"; done
printf 'nameserver 127.0.0.1\nsearch service.conclave\n' >"$scratch/etc/resolv.conf"
read_under_lock() {
  CONCLAVECTL_ENDPOINTS=store:2379 unshare --root="$scratch" --setgid=1000 --setuid=1000 \
    /conclavectl lock deploy -- /conclavectl get --print-value-only greeting
}
[ "$(read_under_lock)" = hello ]
echo 'hosts: myhostname resolve' >"$scratch/etc/nsswitch.conf"
[ "$(read_under_lock)" = hello ]

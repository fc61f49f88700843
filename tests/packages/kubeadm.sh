#!/usr/bin/env bash
# Runs the static Pod that kubeadm generates, first with etcd and then with only its image changed:
#
#   kubeadm.sh IMAGE.tar KUBEADM ETCD EMPTY_DIRECTORY
#
# A changed root stands in for the container runtime. scripts/packages.sh calls it in new network, mount and PID namespaces.
set -euo pipefail
image=$1 kubeadm=$2 etcd=$3 root=$4
address=192.0.2.1
user=$(tar -xOf "$image" config.json | python3 -c 'import json, sys; print(json.load(sys.stdin)["config"]["User"])')
tar -xOf "$image" layer.tar | tar -C "$root" -xp
mkdir "$root"/{proc,dev,original}
cp --dereference "$etcd" "$root/original/etcd"
mount -t proc proc "$root/proc"
mount -t tmpfs tmpfs "$root/dev"
for device in null random urandom; do cp --archive "/dev/$device" "$root/dev"; done
ip link set lo up
ip address add "$address/32" dev lo

cat >"$root/kubeadm.yaml" <<Y
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $address}
nodeRegistration: {name: node1, criSocket: "unix:///unused.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.0
Y
phase() { "$kubeadm" --rootfs="$root" init phase "$@" --config=/kubeadm.yaml; }
manifest=$root/etc/kubernetes/manifests/etcd.yaml
generate_manifest() {
  phase etcd local
  mapfile -t command < <(sed -n '/- command:/,/image:/s/^    - //p' "$manifest")
  mapfile -t probes < <(sed -n '/httpGet:/,/port:/s/^ *path: //p' "$manifest")
  [ "${#probes[@]}" = 3 ]
}
for name in ca server peer healthcheck-client; do phase certs "etcd-$name"; done
generate_manifest

with_etcd=(unshare --root="$root" "/original/${command[0]}" "${command[@]:1}")
in_image=(env --ignore-environment PATH=/usr/bin unshare --root="$root" --setuid="${user%:*}" --setgid="${user#*:}")
pki=/etc/kubernetes/pki/etcd
etcdctl() {
  "${in_image[@]}" etcdctl --endpoints=https://127.0.0.1:2379 --cacert=$pki/ca.crt \
    --cert=$pki/healthcheck-client.crt --key=$pki/healthcheck-client.key "$@"
}
start() {
  "$@" >"$root/log" 2>&1 &
  server=$! SECONDS=0
  for path in "${probes[@]}"; do
    until curl --noproxy '*' --silent --fail --max-time 5 "http://127.0.0.1:2381$path"; do
      [ $SECONDS -lt 60 ] || { cat "$root/log"; exit 1; }
      sleep 0.2
    done
  done
}
stop() {
  kill "$server"
  wait "$server" || [ $? = 143 ]
}
etcd_is_blocked() {
  timeout 60 "${with_etcd[@]}" >"$root/log" 2>&1 && exit 1
  grep --only-matching --max-count=1 "$1" "$root/log"
}

start "${with_etcd[@]}"
etcdctl put greeting hello
stop
start "${in_image[@]}" "${command[@]}"
[ "$(etcdctl get --print-value-only greeting)" = hello ]
stop
etcd_is_blocked 'both member and proxy directories exist'

# A node that joins later never had etcd's data. kubeadm takes the tag for an old etcd version, and gives it other flags.
rm -r "$root/var/lib/etcd"
echo 'etcd: {local: {imageRepository: example.test/conclave, imageTag: 0.2.0}}' >>"$root/kubeadm.yaml"
generate_manifest
grep 'image: example.test/conclave/etcd:0.2.0' "$manifest"
start "${in_image[@]}" "${command[@]}"
stop
etcd_is_blocked 'v2 http proxy has already been deprecated'

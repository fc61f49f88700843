#!/usr/bin/env bash
# Begins a Kubernetes of three nodes and runs a command in it: LAB_STATE=folder LAB_BIN=folder inside.sh COMMAND...
#
# scripts/lab.sh calls it in namespaces of its own for mounts, processes and the network. They end with this process, and
# with them whatever was begun here, so nothing has to be stopped and nothing of the machine's own is changed.
#
#   10.89.0.1      this network's "host": API server, DNS, the tests; it reaches every Pod and every service
#   10.89.0.1N     node N: a network and a mount namespace with a containerd, a kubelet and a kube-proxy
#   10.244.N.0/24  its Pods;  10.97.0.0/16  services
#
# With LAB_FAMILY=ipv6, these are fd00:89::1, fd00:89::1N, fd00:244:N::/64 and fd00:97::/112.
set -euo pipefail
state=$LAB_STATE bin=$LAB_BIN
nodes=${LAB_NODES:-3}
if [ "${LAB_FAMILY:-ipv4}" = ipv6 ]; then
  host=fd00:89::1 url_host=[fd00:89::1] link_bits=64 anywhere=::/0
  services=fd00:97::/112 api_service=fd00:97::1 pods=fd00:244::/32 node_pods=fd00:244:N::/64
else
  host=10.89.0.1 url_host=10.89.0.1 link_bits=24 anywhere=0.0.0.0/0
  services=10.97.0.0/16 api_service=10.97.0.1 pods=10.244.0.0/16 node_pods=10.244.N.0/24
fi
# Kubelets end unknown Pods in their control group, so labs that run at once must not share one.
group=conclave-$(basename "$state")
export PATH=$bin:/usr/sbin:/sbin:$PATH KUBECONFIG=$state/admin.conf LAB_HOST=$host LAB_SERVICES=$services

say() { echo "lab: $*" >&2; }

# until SECONDS COMMAND...
until_true() {
  local end=$((SECONDS + $1))
  shift
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $end ] || { say "this did not become true: $*; logs are in $state/logs"; exit 1; }
    sleep 0.1
  done
}

# Control groups, in each hierarchy of the machine. In a new group of cpuset nothing can run until it is told where.
make_group() {
  local hierarchy folder part
  for hierarchy in $(awk '$3 ~ /^cgroup2?$/ { print $2 }' /proc/mounts | sort -u); do
    folder=$hierarchy
    for part in ${1//\// }; do
      folder=$folder/$part
      mkdir -p "$folder" 2>/dev/null || continue 2
      for set in cpuset.cpus cpuset.mems; do
        if [ -f "$folder/$set" ] && [ -z "$(cat "$folder/$set")" ]; then
          cat "$folder/../$set" >"$folder/$set"
        fi
      done
    done
  done
}

# run NAME COMMAND...: in the background
run() {
  local name=$1
  shift
  "$@" >>"$state/logs/$name.log" 2>&1 </dev/null &
  echo $! >"$state/pids/$name"
}

in_node() {
  local process
  process=$(cat "$state/pids/node$1")
  shift
  nsenter --target "$process" --mount --uts --net "$@"
}

certificates() {
  local pki=$state/pki name subject names
  mkdir -p "$pki"
  openssl ecparam -name prime256v1 -genkey -noout -out "$pki/ca.key"
  openssl req -x509 -new -key "$pki/ca.key" -subj /CN=lab -days 30 -out "$pki/ca.crt" \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,digitalSignature,keyCertSign,cRLSign
  openssl genrsa -out "$pki/accounts.key" 2048
  openssl rsa -in "$pki/accounts.key" -pubout -out "$pki/accounts.pub"
  while read -r name subject names; do
    openssl ecparam -name prime256v1 -genkey -noout -out "$pki/$name.key"
    openssl req -new -key "$pki/$name.key" -subj "$subject" | openssl x509 -req -CA "$pki/ca.crt" -CAkey "$pki/ca.key" \
      -CAcreateserial -days 30 -out "$pki/$name.crt" -extfile <(
        echo "keyUsage=critical,digitalSignature"
        echo "extendedKeyUsage=serverAuth,clientAuth"
        if [ -n "$names" ]; then echo "subjectAltName=$names"; fi
      )
    # As in an ordinary install, the operator has another namespace than its clusters. Only then does it set finalizers.
    local namespace=default
    [ "$name" != operator ] || namespace=kube-system
    cat >"$state/$name.conf" <<Y
apiVersion: v1
kind: Config
clusters: [{name: lab, cluster: {server: "https://$url_host:6443", certificate-authority: "$pki/ca.crt"}}]
users: [{name: $name, user: {client-certificate: "$pki/$name.crt", client-key: "$pki/$name.key"}}]
contexts: [{name: lab, context: {cluster: lab, user: $name, namespace: $namespace}}]
current-context: lab
Y
  done < <(
    echo "apiserver /CN=kube-apiserver DNS:kubernetes.default.svc,IP:$host,IP:$api_service"
    echo "kubelets /O=system:masters/CN=kube-apiserver-kubelet-client"
    echo "admin /O=system:masters/CN=admin"
    echo "controllers /CN=system:kube-controller-manager"
    echo "scheduler /CN=system:kube-scheduler"
    # The same rights as admin, by a name that the API server's log tells from others.
    echo "operator /O=system:masters/CN=operator"
    echo "proxy /CN=system:kube-proxy"
    for n in $(seq "$nodes"); do echo "kubelet$n /O=system:nodes/CN=system:node:n$n DNS:n$n,IP:${host}$n"; done
  )
}

# Programs of Kubernetes want folders at absolute places. They are made on a layer of our own above the machine's.
layers() {
  local top
  for top in var etc run; do
    mkdir -p "$state/layers/$top" "$state/layers/work-$top"
    mount -t overlay overlay -o "lowerdir=/$top,upperdir=$state/layers/$top,workdir=$state/layers/work-$top" "/$top"
  done
  for top in "${node_paths[@]}" run/netns; do mkdir -p "/$top"; done
  mount -t tmpfs tmpfs /run/netns
}

network() {
  local n other
  ip link set lo up
  # New IPv6 addresses must be usable at once.
  sysctl -eqw net.ipv6.conf.default.accept_dad=0
  ip link add lab0 type bridge
  ip addr add $host/$link_bits dev lab0
  ip link set lab0 up
  for n in $(seq "$nodes"); do
    ip netns add "n$n"
    ip netns exec "n$n" sysctl -eqw net.ipv6.conf.default.accept_dad=0
    ip link add "lab-n$n" type veth peer name eth0 netns "n$n"
    ip link set "lab-n$n" master lab0 up
    ip -n "n$n" link set lo up
    ip -n "n$n" addr add "${host}$n/$link_bits" dev eth0
    ip -n "n$n" link set eth0 up
    ip -n "n$n" route add default via $host
    ip route add "${node_pods/N/$n}" via "${host}$n"
    for other in $(seq "$nodes"); do
      [ "$other" = "$n" ] || ip -n "n$n" route add "${node_pods/N/$other}" via "${host}$other"
    done
  done
  # Services are reached through the rules of one node. A test that cuts off that node moves the route first.
  ip route add "$services" via "${host}1"
}

# What the operator asked for, and what came of it.
audit_policy() {
  cat <<'Y'
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - {level: Metadata, userGroups: ["system:serviceaccounts:conclave-system"]}
  - {level: Metadata, users: [operator], verbs: [create, update, patch, delete]}
  - {level: None}
Y
}

# Prints where the API server stores: in three members of ours, or in one of etcd's with LAB_STORE=etcd.
store() {
  local n members=() urls=()
  if [ "${LAB_STORE:-conclave}" = etcd ]; then
    run etcd etcd --data-dir "$state/etcd" --unsafe-no-fsync --log-level warn --listen-peer-urls http://127.0.0.1:12380 \
      --listen-client-urls http://127.0.0.1:12379 --advertise-client-urls http://127.0.0.1:12379
    echo http://127.0.0.1:12379
    return
  fi
  for n in 1 2 3; do
    members+=("store$n=http://127.0.0.1:1${n}380")
    urls+=("http://127.0.0.1:1${n}379")
  done
  for n in 1 2 3; do
    run "store$n" conclave --name "store$n" --data-dir "$state/store$n" --unsafe-no-fsync --log-level warn \
      --listen-client-urls "${urls[n - 1]}" --advertise-client-urls "${urls[n - 1]}" \
      --listen-peer-urls "http://127.0.0.1:1${n}380" --initial-advertise-peer-urls "http://127.0.0.1:1${n}380" \
      --initial-cluster "$(IFS=,; echo "${members[*]}")" --initial-cluster-state new
  done
  (IFS=,; echo "${urls[*]}")
}

control_plane() {
  local pki=$state/pki
  audit_policy >"$state/audit.yaml"
  # It is killed by a trial, and comes back.
  # It checks owner references as OpenShift does.
  # It compares its caches with the store, and ends if they differ.
  export KUBE_WATCHCACHE_CONSISTENCY_CHECKER=true
  run apiserver bash -c 'while true; do "$@"; done' again kube-apiserver --etcd-servers="$(store)" --bind-address=$host --secure-port=6443 \
    --service-cluster-ip-range=$services --allow-privileged --authorization-mode=Node,RBAC \
    --feature-gates=MutatingAdmissionPolicy=true --runtime-config=admissionregistration.k8s.io/v1beta1=true \
    --audit-policy-file="$state/audit.yaml" --audit-log-path="$state/logs/audit.jsonl" \
    --enable-admission-plugins=NodeRestriction,OwnerReferencesPermissionEnforcement --client-ca-file="$pki/ca.crt" \
    --tls-cert-file="$pki/apiserver.crt" --tls-private-key-file="$pki/apiserver.key" \
    --kubelet-certificate-authority="$pki/ca.crt" --kubelet-preferred-address-types=InternalIP \
    --kubelet-client-certificate="$pki/kubelets.crt" --kubelet-client-key="$pki/kubelets.key" \
    --service-account-issuer=https://kubernetes.default.svc.cluster.local \
    --service-account-key-file="$pki/accounts.pub" --service-account-signing-key-file="$pki/accounts.key"
}

# With the default limits the first service account takes five seconds.
controllers() {
  run controllers kube-controller-manager --kubeconfig="$state/controllers.conf" --leader-elect=false \
    --use-service-account-credentials --root-ca-file="$state/pki/ca.crt" \
    --service-account-private-key-file="$state/pki/accounts.key" --kube-api-qps=300 --kube-api-burst=600 \
    --node-monitor-period=1s --node-monitor-grace-period=12s
  run scheduler kube-scheduler --kubeconfig="$state/scheduler.conf" --leader-elect=false
}

# Containers cannot lower their OOM score without CAP_SYS_RESOURCE, which machines like this one do not give.
containerd_settings() {
  cat <<'Y'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/lab/pause:1"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
Y
}

# Node N, up to its containerd. Each node sees folders of its own at those places.
node() {
  local n=$1 own=$state/nodes/n$1 path
  cat >"$state/node$n.sh" <<Y
set -e
mount --make-rprivate /
mount --make-rshared /
for path in ${node_paths[*]}; do
  mkdir -p $own/\$path
  mount --rbind $own/\$path /\$path
  mount --make-rshared /\$path
done
mount -t tmpfs tmpfs /run/netns
hostname n$n
sysctl -eqw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1 || true
touch $own/ready
exec sleep infinity
Y
  mkdir -p "$own/etc/cni/net.d"
  cat >"$own/etc/cni/net.d/10-lab.conflist" <<Y
{"cniVersion": "1.0.0", "name": "lab", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "ranges": [[{"subnet": "${node_pods/N/$n}"}]], "routes": [{"dst": "$anywhere"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
Y
  run "node$n" nsenter --net="/run/netns/n$n" unshare --mount --uts --propagation private bash "$state/node$n.sh"
  until_true 60 test -e "$own/ready"
  run "containerd$n" in_node "$n" containerd --config "$state/containerd.toml"
}
node_paths=(var/lib/kubelet var/lib/containerd var/lib/cni var/log/pods var/log/containers run/containerd etc/cni/net.d)

images() {
  local image
  until_true 120 in_node "$1" ctr version
  for image in "$state"/images/*.tar; do in_node "$1" ctr --namespace k8s.io images import "$image" >/dev/null; done
}

kubelet() {
  local n=$1 pki=$state/pki
  make_group "$group/n$n"
  cat >"$state/kubelet$n.yaml" <<Y
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
failCgroupV1: false
cgroupDriver: cgroupfs
cgroupRoot: /$group/n$n
failSwapOn: false
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: ["$host"]
clusterDomain: cluster.local
resolvConf: $state/resolv.conf
authentication: {anonymous: {enabled: false}, webhook: {enabled: true}, x509: {clientCAFile: $pki/ca.crt}}
authorization: {mode: Webhook}
tlsCertFile: $pki/kubelet$n.crt
tlsPrivateKeyFile: $pki/kubelet$n.key
address: ${host}$n
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%", imagefs.inodesFree: "0%"}
# What is thrown away cannot be pulled again.
imageGCHighThresholdPercent: 100
# Changed Secrets reach their Pods as soon.
syncFrequency: 5s
# A Pod that overfills an emptyDir is evicted soon.
volumeStatsAggPeriod: 5s
oomScoreAdj: 0
maxOpenFiles: 20000
# Renewed every two seconds, so that the loss of a node shows soon.
nodeLeaseDurationSeconds: 8
Y
  cat >"$state/proxy$n.yaml" <<Y
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
clientConnection: {kubeconfig: $state/proxy.conf}
clusterCIDR: $pods
hostnameOverride: n$n
bindAddress: ${host}$n
# It may not set these in a network namespace.
conntrack: {maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
Y
  run "kubelet$n" in_node "$n" kubelet --config="$state/kubelet$n.yaml" --kubeconfig="$state/kubelet$n.conf" \
    --hostname-override="n$n" --node-ip="${host}$n" --node-labels="topology.kubernetes.io/zone=z$n"
  run "proxy$n" in_node "$n" kube-proxy --config="$state/proxy$n.yaml"
}

addons() {
  cat >"$state/Corefile" <<Y
.:53 {
  bind $host
  errors
  ready $url_host:8181
  kubernetes cluster.local {
    kubeconfig $state/admin.conf lab
    ttl 2
  }
}
Y
  run coredns coredns -conf "$state/Corefile"
  kubectl apply -f - >/dev/null <<Y
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: lab/directories
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
allowVolumeExpansion: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: movable}
provisioner: lab/directories
volumeBindingMode: WaitForFirstConsumer
Y
  run provisioner python3 tests/lab/provisioner.py "https://$url_host:6443" "$state"
}

are_ready() {
  [ "$(kubectl get nodes -o jsonpath='{.items[*].status.conditions[?(@.type=="Ready")].status}' | wc -w)" = "$nodes" ] &&
    ! kubectl get nodes -o jsonpath='{.items[*].status.conditions[?(@.type=="Ready")].status}' | grep -qv '^True\( True\)*$'
}

mkdir -p "$state"/{logs,pids,volumes}
certificates 2>/dev/null
layers
network
control_plane
containerd_settings >"$state/containerd.toml"
echo "nameserver $host" >"$state/resolv.conf"
for n in $(seq "$nodes"); do node "$n"; done
for n in $(seq "$nodes"); do images "$n"; done
until_true 300 kubectl get --raw /readyz
controllers
for n in $(seq "$nodes"); do kubelet "$n"; done
addons
until_true 300 are_ready
until_true 120 curl -sf "http://$url_host:8181/ready"
until_true 120 kubectl --namespace default get serviceaccount default
say "Kubernetes $(kubectl version -o json | sed -n '/serverVersion/,$ s/.*"gitVersion": "\(.*\)".*/\1/p') with $nodes nodes, after $SECONDS s"
"$@"

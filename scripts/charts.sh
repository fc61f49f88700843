#!/usr/bin/env bash
# Whether the charts are what they say: strict lint, values that must be refused, manifests that Kubernetes knows, alerts that speak
# when they should, and READMEs that list the values of today (`scripts/charts.sh --write` only writes them anew).
# `scripts/charts.sh --bench OPTIONS` instead measures the sync, on a release build.
# `scripts/charts.sh --patroni` instead tests that Services follow a real Patroni, which it downloads.
# `scripts/charts.sh --newest` instead runs tests/charts on the newest Kubernetes that the manual names, whose first build
# takes ten minutes. Without it, they run on the oldest.
set -euo pipefail
cd "$(dirname "$0")/.."

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}/tools/charts-python-$(cat .python-version)
mkdir -p "$(dirname "$cache")"
# Two runs at once would take each other's files away.
exec 9>"$cache.lock"
flock 9
if ! [ -e "$cache/done" ]; then
  echo "charts: fetching what validates manifests and writes the tables of values, into $cache" >&2
  rm -rf "$cache"
  scripts/setup.sh python
  python3 -m venv "$cache"
  "$cache/bin/pip" -q --disable-pip-version-check install kubernetes-validate==1.37.0 >&2
  npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$cache" @bitnami/readme-generator-for-helm@2.7.2 >&2
  touch "$cache/done"
fi
flock --unlock 9

if [ "${1:-}" = --bench ]; then
  CONCLAVE_BIN=$(realpath "${CONCLAVE_BIN:-$(scripts/build.sh conclave conclavectl conclave-operator)}")
  KUBERNETES_BIN=${KUBERNETES_BIN:-$(scripts/kubernetes.sh lab)}
  HELM=$(scripts/setup.sh helm)
  export CONCLAVE_BIN KUBERNETES_BIN HELM
  exec "$cache/bin/python" -B tests/charts/bench_sync.py "${@:2}"
fi

if [ "${1:-}" = --patroni ]; then
  CONCLAVE_BIN=$(realpath "${CONCLAVE_BIN:-$(scripts/build.sh conclave conclavectl conclave-operator)}")
  KUBERNETES_BIN=$(scripts/kubernetes.sh oldest)
  HELM=$(scripts/setup.sh helm)
  PATRONI=$(scripts/applications.sh patroni)
  export CONCLAVE_BIN KUBERNETES_BIN HELM PATRONI
  exec unshare --map-root-user --net sh -ec 'ip link set lo up; ip address add 10.9.0.1/24 dev lo; exec "$@"' sh \
    "$cache/bin/python" -B -m unittest discover tests/charts --pattern long_patroni.py
fi

if [ "${1:-}" = --newest ]; then
  CONCLAVE_BIN=$(realpath "${CONCLAVE_BIN:-$(scripts/build.sh conclave conclavectl conclave-operator kubectl-conclave)}")
  KUBERNETES_BIN=$(scripts/kubernetes.sh control-plane)
  HELM=$(scripts/setup.sh helm)
  ETCDCTL=$(scripts/peers.sh)/etcdctl
  export CONCLAVE_BIN KUBERNETES_BIN HELM ETCDCTL
  exec "$cache/bin/python" -B -m unittest discover tests/charts
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() {
  echo "charts: $*" >&2
  exit 1
}

# template CHART VALUES ARGUMENT...
template() {
  "$helm" template trial "charts/$1" --namespace trial --values "$2" "${@:3}"
}

charts=(conclave conclave-operator conclave-cluster conclave-sync)
alerts=(charts/conclave{-cluster,}/files/alerts.yaml)
if [ "${1:-}" = --write ]; then cp "${alerts[@]}"; fi
cmp -s "${alerts[@]}" || fail "${alerts[1]} differs from its source, ${alerts[0]}; run make generate"

for chart in "${charts[@]}"; do
  readme=charts/$chart/README.md
  cp "$readme" "$work/README.md"
  "$cache/node_modules/.bin/readme-generator" -v "charts/$chart/values.yaml" -r "$work/README.md" >"$work/log" || fail "$(cat "$work/log")"
  if [ "${1:-}" = --write ]; then cp "$work/README.md" "$readme"; fi
  cmp -s "$work/README.md" "$readme" || fail "$readme does not list the values of today; run make generate"
done
[ "${1:-}" != --write ] || exit 0

helm=$(scripts/setup.sh helm)
promtool=$(scripts/setup.sh prometheus)/promtool
for chart in "${charts[@]}"; do
  for values in charts/$chart/values.yaml charts/$chart/ci/*-values.yaml; do
    # The sync has required values.
    [ "$values" != charts/conclave-sync/values.yaml ] || continue
    "$helm" lint --quiet --strict "charts/$chart" --values "$values" || fail "lint of $chart with $values"
    template "$chart" "$values" --api-versions monitoring.coreos.com/v1 >"$work/rendered-$chart-${values##*/}"
  done
done
"$cache/bin/python" - "$work"/rendered-* <<'P'
import functools, json, os, sys, yaml
from kubernetes_validate import utils

# The library would parse its large file of definitions again for each manifest.
utils.schema_contents = functools.cache(utils.schema_contents)
# What other projects define (and we ourselves) is not in the schemas of Kubernetes.
foreign = ("conclave.dev/", "monitoring.coreos.com/", "cert-manager.io/")
distinct = {
    json.dumps(one): (one, os.path.basename(file))
    for file in sys.argv[1:]
    for one in yaml.load_all(open(file), yaml.CSafeLoader)
    if one and not one["apiVersion"].startswith(foreign)
}
errors = [
    utils.validate_resource(one, file, f"1.{minor}", strict=True, quiet=True, no_warn=False)
    for minor in range(33, 38)
    for one, file in distinct.values()
]
sys.exit("charts: a manifest is not valid in every supported version of Kubernetes" if any(errors) else None)
P

# Alerts and dashboards ask for numbers that our programs tell, and each alert has a runbook.
for chart in "${charts[@]}"; do
  mkdir "$work/$chart"
  values=charts/$chart/ci/all-values.yaml
  template "$chart" "$values" --api-versions monitoring.coreos.com/v1 >"$work/$chart/all.yaml"
  cp "charts/$chart/ci/alerts-test.yaml" "$work/$chart"
  [ "$chart" != conclave ] || continue
  template "$chart" "$values" >"$work/log"
  if grep '^apiVersion: monitoring' "$work/log"; then fail "$chart cannot be without the Prometheus operator"; fi
  grep -q '^# SKIPPED' "$work/log" || fail "$chart skips its alerts silently"
done
"$cache/bin/python" - "$work" <<'P'
import glob, json, re, sys, yaml

def quoted(*files):
    return {name for file in files for name in re.findall('"([a-z_]+)"', open(file).read())}

told = quoted(*glob.glob("server/src/http/*.rs"), *glob.glob("crates/node/src/metrics/*.rs"), "operator/src/metrics/mod.rs")
told |= quoted("server/src/oidc/trust.rs", "crates/registry/src/metrics.rs", *glob.glob("operator/src/sync/*.rs"))
told |= {"conclave_backup_" + name for name in quoted("crates/backup/src/schedule.rs")}
alerts, wrong = set(), []
for folder in glob.glob(sys.argv[1] + "/conclave*"):
    objects = [one for one in yaml.safe_load_all(open(folder + "/all.yaml")) if one]
    spec = next(one["spec"] for one in objects if one["kind"] == "PrometheusRule")
    yaml.safe_dump(spec, open(folder + "/rules.yaml", "w"))
    rules = [rule for group in spec["groups"] for rule in group["rules"]]
    alerts |= {rule["alert"] for rule in rules}
    boards = [text for one in objects for name, text in one.get("data", {}).items() if name.endswith(".json")]
    panels = [panel for board in boards for panel in json.loads(board)["panels"]]
    said = [(panel["title"], panel["description"], panel["fieldConfig"]["defaults"]["unit"]) for panel in panels]
    wrong += [f"the panel {title!r} lacks a description or a unit" for title, *rest in said if not all(rest)]
    shown = [target["expr"].replace("$__rate_interval", "5m") for panel in panels for target in panel["targets"]]
    records = [{"record": f"panel_{number}", "expr": query} for number, query in enumerate(shown)]
    yaml.safe_dump({"groups": [{"name": "panels", "rules": records}]}, open(folder + "/panels.yaml", "w"))
    queries = " ".join([rule["expr"] for rule in rules] + shown)
    for name in set(re.findall(r"\b(?:etcd|conclave|grpc|process|os)_\w+", queries)):
        if re.sub("_(bucket|sum|count)$", "", name) not in told:
            wrong.append(f"nothing tells {name}")
runbooks = set(re.findall("^## (Conclave.*)$", open("docs/kubernetes/runbooks.md").read(), re.M))
wrong += [f"{alert} is an alert without a runbook, or the other way round" for alert in alerts ^ runbooks]
sys.exit("\n".join(f"charts: {what}" for what in wrong) or None)
P
for chart in "${charts[@]}"; do
  "$promtool" check rules "$work/$chart"/{rules,panels}.yaml >"$work/log" 2>&1 || fail "$(cat "$work/log")"
  "$promtool" test rules "$work/$chart/alerts-test.yaml" >"$work/log" 2>&1 || fail "$(cat "$work/log")"
done

# refuse CHART WORD SETTING...: the answer must have the word
refuse() {
  local chart=$1 word=$2
  shift 2
  if "$helm" template "${release:-trial}" "charts/$chart" "$@" >"$work/log" 2>&1; then fail "$chart takes $*"; fi
  grep -qF -- "$word" "$work/log" || fail "$chart refuses $* without the word $word: $(cat "$work/log")"
}
refuse conclave-cluster replicas --set replicas=2
refuse conclave-cluster replicas --set replicas=three
refuse conclave-cluster version --set version=latest
refuse conclave-cluster size --set storage.size=big
refuse conclave-cluster whenDeleted --set storage.whenDeleted=Never
refuse conclave-cluster mode --set tls.mode=Maybe
refuse conclave-cluster auth --set auth=true
refuse conclave-cluster access --set 'users.billing[0].prefix=/billing/'
refuse conclave-cluster relicas --set relicas=3
refuse conclave-cluster "backup.place is needed" --set "backup.schedule=0 2 * * *"
refuse conclave-cluster schedule --set backup.schedule=daily
release=a-name-that-is-much-longer-than-any-member-could-bear refuse conclave-cluster "40 characters"
refuse conclave-cluster "needs metrics.podMonitor" --set metrics.prometheusRule.enabled=true
refuse conclave-cluster podselector --set 'networkPolicy.clients[0].podselector.a=b'
refuse conclave-cluster kind --set 'extraObjects[0].apiVersion=v1'
refuse conclave-operator "needs metrics.serviceMonitor" --set metrics.prometheusRule.enabled=true
refuse conclave-operator apiServerPorts --set 'networkPolicy.apiServerPorts={https}'
refuse conclave-operator extraEnv --set extraEnv.HTTPS_PROXY=proxy
refuse conclave-operator digest --set image.digest=latest
refuse conclave-operator "serviceAccount.name is needed" --set serviceAccount.create=false
refuse conclave-operator watchNamespaces --set watchNamespaces=shop
refuse conclave-cluster readReplicas --set readReplicas=9
refuse conclave-cluster dnsAllow --set 'discovery.dnsAllow={everywhere}'
refuse conclave-cluster extraArgs --set 'server.extraArgs={max-txn-ops}'
refuse conclave-cluster "no entry in users" --set passwordSecrets.app.name=a,passwordSecrets.app.key=b
refuse conclave-cluster "no entry in users" --set zookeeperAccess.app=true
refuse conclave-cluster finalizeVersion --set finalizeVersion=true
refuse conclave-cluster "only one of" --set "backup.schedule=0 2 * * *" --set backup.continuous.fullEverySeconds=60
refuse conclave-cluster "backup.place is needed" --values charts/conclave-cluster/values-production.yaml
template conclave-cluster charts/conclave-cluster/values-production.yaml --values docs/kubernetes/examples/values.yaml \
  --set backup.place.url=s3://bucket/orders >"$work/log"
refuse conclave-cluster "too old" --set version=0.6.0
logins='zookeeper.enabled=true,server.extraArgs={--zookeeper-require-auth=digest}'
refuse conclave-cluster "needs TLS" --set "tls.mode=Disabled,$logins"
refuse conclave "could read all znodes" --set "$logins"
refuse conclave "could read all znodes" --set zookeeper.enabled=true,zookeeper.saslUsersSecret.name=logins,zookeeper.saslUsersSecret.key=users
refuse conclave "could read all znodes" --set 'zookeeper.enabled=true,pod.env[0].name=CONCLAVE_ZOOKEEPER_REQUIRE_AUTH,pod.env[0].value=digest'
refuse conclave "too old" --set image.tag=0.6.0
refuse conclave "networkPolicy.enabled=true" --set fromBitnami=true
refuse conclave replicas --set replicas=2
refuse conclave "needs metrics.serviceMonitor" --set metrics.prometheusRule.enabled=true
refuse conclave server.quotaBytes --set 'pod.env[0].name=ETCD_QUOTA_BACKEND_BYTES'
refuse conclave server.autoCompaction --set 'pod.env[0].name=ETCD_AUTO_COMPACTION_RETENTION'
refuse conclave "flag --data-dir" --set 'pod.env[0].name=ETCD_DATA_DIR'
refuse conclave "flag --listen-dns" --set 'pod.env[0].name=CONCLAVE_LISTEN_DNS,discovery.dns=true'
refuse conclave "from server.extraArgs" --set 'pod.env[0].name=ETCD_LOG_LEVEL,server.extraArgs={--log-level=warn}'
refuse conclave "whether the cluster exists" --set 'pod.env[0].name=ETCD_INITIAL_CLUSTER_STATE,pod.env[0].value=existing'
refuse conclave "flag --listen-zookeeper-urls" --set 'pod.env[0].name=CONCLAVE_LISTEN_ZOOKEEPER_URLS,zookeeper.enabled=true'
refuse conclave "no ZooKeeper client could log in" --set zookeeper.enabled=true,auth.rootPassword=secret
certificates=tls.existingSecret=own,tls.requireClientCertificates=true
refuse conclave "zookeeper.plaintext would admit anyone" --set "$certificates,zookeeper.enabled=true,zookeeper.plaintext=true"
refuse conclave "discovery.plaintext would admit anyone" --set "$certificates,discovery.consul=true,discovery.plaintext=true"
refuse conclave saslUsersSecret --set zookeeper.saslUsersSecret.name=logins
refuse conclave podselector --set 'networkPolicy.clients[0].podselector.a=b'
refuse conclave replicaCount --set replicaCount=3
refuse conclave rbac --set auth.rbac.rootPassword=secret
refuse conclave "only one of" --set auth.rootPassword=secret,auth.existingSecret=login
refuse conclave "needs tls.existingSecret" --set tls.requireClientCertificates=true
refuse conclave "one of url and claim" --set backup.schedule=@daily
refuse conclave "needs restore.backup" --set restore.place.claim=backups
release=a-name-that-is-much-longer-than-any-member-could-bear refuse conclave "45 characters"
sync=--values=charts/conclave-sync/ci/plain-values.yaml
release=with.a.dot refuse conclave-sync "installation is needed" "$sync" --set installation=
refuse conclave-sync "conclave.endpoints is needed"
refuse conclave-sync installation "$sync" --set installation=a/b
refuse conclave-sync endpoints "$sync" --set 'conclave.endpoints={orders:2379}'
refuse conclave-sync exportTtlSeconds "$sync" --set exportTtlSeconds=10m
refuse conclave-sync "only one of login" "$sync" --set login.tokenAudience=a,login.certificateSecret=b
refuse conclave-sync "only one of conclave.ca" "$sync" --set conclave.ca.configMap=a,conclave.ca.secret=b
refuse conclave-sync "only one of watch" "$sync" --set 'watch.allNamespaces=true,watch.namespaces={web}'
refuse conclave-sync "need each other" "$sync" --set login.user=sync
refuse conclave-sync "needs https://" "$sync" --set login.certificateSecret=sync
refuse conclave-sync "needs metrics.serviceMonitor" "$sync" --set metrics.prometheusRule.enabled=true

# omits PATTERN RELEASE CHART ARGUMENT...: the chart renders, and no line matches
omits() {
  "$helm" template "$2" "charts/$3" "${@:4}" >"$work/log"
  if grep -E -- "$1" "$work/log"; then fail "$3 renders $1 with ${*:4}"; fi
}
for chart in conclave-operator conclave-cluster; do
  omits '(runAs(User|Group)|fsGroup): [0-9]' trial "$chart" --api-versions security.openshift.io/v1
  omits ': 2024([,}]|$)' 2024 "$chart" --namespace 2024 --set networkPolicy.enabled=true --set-string fullnameOverride=2024
done
omits '(runAs(User|Group)|fsGroup)"' trial conclave --api-versions security.openshift.io/v1
omits '(runAs(User|Group)|fsGroup): [0-9]' trial conclave-sync "$sync" --api-versions security.openshift.io/v1
omits ': 2024([,}]|$)' 2024 conclave-sync "$sync" --namespace 2024 --set-string fullnameOverride=2024
omits '^kind: Cluster|all-namespaces|/restricted' trial conclave-sync "$sync"
template conclave-sync charts/conclave-sync/ci/plain-values.yaml --api-versions security.openshift.io/v1 >"$work/log"
grep -qF endpointslices/restricted "$work/log" || fail "conclave-sync cannot import Pods on OpenShift"
omits 'port: (dns|consul|xds|zookeeper)' trial conclave-cluster --values charts/conclave-cluster/ci/protocols-values.yaml \
  --set-json 'networkPolicy.clients=[],networkPolicy.dnsClients=[]'
omits '^  name: "(billing|.*_.*)"' copy conclave-cluster --set prefixUserResources=true --set-json 'users={"billing": [], "app_user": []}'
# A tool that cannot see the installed resources must not rename them.
omits 'userName' copy conclave-cluster --set restore.place.claim=backups --set-json 'users={"billing": []}'
omits ': 2024([,}]|$)' trial conclave-operator --set-string namespace=2024
omits '^kind: (Cluster|Custom)' trial conclave-operator --values charts/conclave-operator/ci/namespaced-values.yaml
omits '^  name: "conclave-operator-(nodes|view|edit)"' conclave conclave-operator --set namespace=shop
omits '^  name: "conclave-operator"' con conclave-operator
for chart in conclave-operator conclave-cluster; do
  omits '(\{|, |targetLabel: "?|labels\.)cluster\b' trial "$chart" --values "charts/$chart/ci/all-values.yaml" \
    --api-versions monitoring.coreos.com/v1 --set metrics.clusterLabel=conclave
done

# The charts work as dependencies. An alias never renames a cluster, and two clusters cannot share a name.
mkdir "$work/shop"
cp -r charts "$work/shop"
cat >"$work/shop/Chart.yaml" <<'Y'
apiVersion: v2
name: shop
version: 1.0.0
dependencies:
  - {name: conclave-operator, version: "*", condition: conclave-operator.enabled}
  - {name: conclave-cluster, version: "*", alias: locks, condition: locks.enabled}
  - {name: conclave-cluster, version: "*", alias: config}
  - {name: conclave-sync, version: "*", alias: catalogSync, condition: catalogSync.enabled}
Y
echo 'catalogSync: {enabled: true, installation: east, conclave: {endpoints: ["http://shop:2379"]}}' >"$work/shop/values.yaml"
"$helm" template shop "$work/shop" --set conclave-operator.enabled=true,locks.enabled=true,locks.fullnameOverride=shop-locks >"$work/log"
for name in shop-locks shop; do
  grep -qx "  name: \"$name\"" "$work/log" || fail "no cluster $name in a parent chart"
done
grep -qx '  name: "shop-catalogsync"' "$work/log" || fail "no sync in a parent chart"
if "$helm" template shop "$work/shop" >"$work/log" 2>&1; then fail "two clusters share a name"; fi
grep -qF "both name their cluster shop" "$work/log" || fail "$(cat "$work/log")"

if [ -z "${CONCLAVE_BIN:-}" ]; then
  . scripts/env.sh
  cargo build --locked --workspace --bin conclave --bin conclavectl --bin conclave-operator --bin kubectl-conclave
  CONCLAVE_BIN=${CARGO_TARGET_DIR:-target}/debug/conclave
fi
if command -v micromamba >/dev/null; then
  KUBERNETES_BIN=$(scripts/kubernetes.sh oldest)
  ETCDCTL=$(scripts/peers.sh)/etcdctl
  export KUBERNETES_BIN ETCDCTL
else
  echo "skipped: no micromamba: the charts are not tested with an API server" | tee -a "${CONCLAVE_SKIPS:-/dev/null}"
fi
HELM=$helm CONCLAVE_BIN=$(realpath "$CONCLAVE_BIN") "$cache/bin/python" -B -m unittest discover tests/charts --durations 10
echo "step passed: charts"

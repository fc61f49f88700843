## @section Cluster

## @param replicas Number of members: 1 for testing, 3 to tolerate one failure, 5 to tolerate two
replicas: 3
## @param readReplicas Number of members that do not vote and serve clients through the Service `NAME-read`, up to 8
readReplicas: 0
## @param version Server version, 0.7.0 or later, which is also the default image tag. Defaults to the chart's appVersion
version: ""
## @param finalizeVersion Finalize the upgrade to this version once all members run it. This ends the possibility of a rollback
finalizeVersion: ""
## @param paused Stop the operator from changing this cluster
paused: false
## @param hibernate Stop all Pods and keep the disks
hibernate: false
## @param image Image settings: `repository`, `tag`, `digest`, `pullPolicy`, `pullSecrets`
image: {}

storage:
  ## @param storage.size Size of each member's disk. Lowering it shrinks no disk
  size: 8Gi
  ## @param storage.storageClassName Storage class; empty selects the default class. Immutable
  storageClassName: ""
  ## @param storage.whenDeleted Whether to `Retain` or `Delete` the disks when the cluster is deleted
  whenDeleted: Retain
  ## @param storage.whenScaled Whether to `Retain` or `Delete` the disk of a removed member
  whenScaled: Delete
  ## @param storage.labels Extra labels for new claims
  labels: {}
  ## @param storage.annotations Annotations for new claims
  annotations: {}

tls:
  ## @param tls.mode `Auto` (the operator issues certificates), `Secrets` (you provide them) or `Disabled`. Immutable
  mode: Auto
  ## @param tls.hosts Extra DNS names and IP addresses for the server certificate, in mode `Auto`
  hosts: []
  ## @param tls.secrets Secret names for mode `Secrets`, as `{members: …, client: …}`
  secrets: {}
  ## @param tls.trustBundle Trusted CAs for mode `Secrets`, as `{name: SECRET, key: KEY}`, in place of each `ca.crt`. The Secret needs the label `conclave.dev/cluster`
  trustBundle: {}
  ## @param tls.clientCertificates `Required`, or `Optional` to let clients log in with only a password. `Optional` needs `auth: Enabled`
  clientCertificates: Required

## @param auth Authentication: `Enabled`, `Disabled`, or `Unmanaged` (left to `conclavectl auth`; while it is off, new users get no certificate)
auth: Unmanaged
## @param users Permissions by user, as `{billing: [{prefix: /billing/, access: ReadWrite}]}`. Each user gets a certificate in a Secret
users: {}
## @param serviceAccounts ServiceAccounts that log in as each user, as `{billing: [{namespace: shop, name: billing}]}`
serviceAccounts: {}
## @param secretNamespaces Namespaces that get a copy of each user's Secret, as `{billing: [shop]}`
secretNamespaces: {}
## @param passwordSecrets Passwords by user, as `{billing: {name: SECRET, key: KEY}}`. Each Secret needs the label `conclave.dev/cluster`
passwordSecrets: {}
## @param zookeeperAccess Whether users' certificates work on the ZooKeeper port, as `{billing: false}`. Defaults to true, except for read-only users
zookeeperAccess: {}
## @param prefixUserResources Names `ConclaveUser` resources `CLUSTER.USER`. With `helm template` or Argo CD, set it if another cluster has those users
prefixUserResources: false
## @param rootPasswordSecret Password of `root`, as `{name: SECRET, key: KEY}`. The Secret needs the label `conclave.dev/cluster`
rootPasswordSecret: {}

## @param server Server settings: `quotaBytes`, `autoCompaction`, `heartbeatMs`, `electionMs`, `maxRequestBytes`, `logLevel`, `extraArgs`
server: {}

## @section Other protocols

## @param discovery Service discovery: `dns`, `dnsDomain`, `dnsAllow`, `httpSd`, `consul`, `xds`, `plaintext`, `anonymousUser`, `healthCheckTargets`
discovery: {}
## @param zookeeper The ZooKeeper port: `enabled`, `plaintext`, `allowAnonymous`, `saslUsersSecret`
zookeeper: {}
## @param console The web console: `Enabled`, `ReadOnly` or `Disabled`. Empty keeps the server's default
console: ""

## @section Pods and service

## @param pod Pod settings: `labels`, `annotations`, `resources`, `nodeSelector`, `affinity`, `tolerations`, `topologySpreadConstraints`, `priorityClassName`, `serviceAccountName`, `securityContext`, `env`, `volumes`, `volumeMounts`, `sidecars`
pod: {}
## @param service Service settings: `type`, `labels`, `annotations`, `loadBalancerSourceRanges`, `ipFamilyPolicy`, `ipFamilies`. Without TLS, only a `LoadBalancer` with source ranges may be exposed
service: {}

## @section Updates and repair

update:
  ## @param update.strategy `Auto`, or `Supervised` to wait for approval through an annotation
  strategy: Auto
  ## @param update.minReadySeconds Seconds that all other members must have been ready before the next Pod is replaced
  minReadySeconds: 10
repair:
  ## @param repair.replace Replace lost members automatically
  replace: true
  ## @param repair.silentSeconds Seconds that a member may be unreachable before it counts as lost
  silentSeconds: 300

## @section Backups

backup:
  ## @param backup.schedule Cron schedule in UTC, such as `0 */6 * * *`. Empty disables scheduled backups
  schedule: ""
  ## @param backup.continuous Continuous backup instead of a schedule, as `{fullEverySeconds: 3600, incrementEverySeconds: 10}`
  continuous: {}
  ## @param backup.pod Overrides for backup Pods: `labels`, `annotations`, `resources`
  pod: {}
  ## @param backup.suspend Start no new backups
  suspend: false
  ## @param backup.place Backup location: `{url: s3://bucket/prefix, credentials: SECRET}` or `{claim: CLAIM}`. Add `encryptionKeySecret` to encrypt
  place: {}
  ## @param backup.keep.last Keep this many of the newest backups
  ## @param backup.keep.days Also keep backups younger than this many days
  keep: {last: 24, days: 14}
  ## @param backup.historyLimit Number of finished ConclaveBackup resources to keep
  historyLimit: 10
## @param restore Initial data: `place`, and optionally `clusterId`, `backup`, `toTime`, `toRevision`, `toIndex`, `toEnd`, `allowIncomplete` or `snapshot`. Immutable
restore: {}

## @section Monitoring

metrics:
  ## @param metrics.clusterLabel Label that names the cluster in series and alerts. Change it if Thanos or Mimir use `cluster`, in both charts alike
  clusterLabel: cluster
  podMonitor:
    ## @param metrics.podMonitor.enabled Create a PodMonitor for the Prometheus operator
    enabled: false
    ## @param metrics.podMonitor.labels Labels by which Prometheus selects the PodMonitor
    labels: {}
  prometheusRule:
    ## @param metrics.prometheusRule.enabled Create alerts for this cluster
    enabled: false
    ## @param metrics.prometheusRule.labels Labels by which Prometheus selects the rules
    labels: {}
    ## @param metrics.prometheusRule.runbooks URL of the runbook page that alerts link to
    runbooks: https://github.com/conclave-dev/conclave/blob/main/docs/kubernetes/runbooks.md

## @section Network

networkPolicy:
  ## @param networkPolicy.enabled Admit only the listed clients, the operator, and backup and test Pods. Empty means `true` without TLS, or if the release has a policy
  enabled: ""
  ## @param networkPolicy.clients [array, default: Pods of the namespace] NetworkPolicy peers that may use the client port and the ports of other protocols
  clients: [{podSelector: {}}]
  ## @param networkPolicy.dnsClients [array, default: Pods of kube-system] Further peers that may send DNS queries
  dnsClients: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]
  ## @param networkPolicy.operatorNamespace Namespace in which the operator runs
  operatorNamespace: conclave-system

## @section The Pod of `helm test`

test:
  ## @param test.labels [object, default: no Istio sidecar] Labels of the Pod. An injected sidecar would keep it from ending
  labels: {sidecar.istio.io/inject: "false"}
  ## @param test.annotations [object, default: no Linkerd sidecar] Annotations of the Pod
  annotations: {linkerd.io/inject: disabled}
  ## @param test.resources CPU and memory. Defaults to requests of 50m and 64Mi, and the limits of the members
  resources: {}

## @section Names

## @param fullnameOverride Name of the cluster. Defaults to the release name
fullnameOverride: ""
## @param commonLabels Labels for all objects of this release
commonLabels: {}
## @param annotations Annotations for the ConclaveCluster, such as `helm.sh/resource-policy`
annotations: {}
## @param extraObjects Extra manifests to install with this release
extraObjects: []

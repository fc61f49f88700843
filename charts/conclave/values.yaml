## @section Cluster

## @param replicas Number of members: 1, 3, 5 or 7. Immutable
replicas: 3
## @param fromBitnami Take over the volumes of Bitnami's etcd chart, with its peer URLs and user ID. Immutable
fromBitnami: false
## @param allowDowntime Accept an upgrade that ends the quorum because members are down
allowDowntime: false

image:
  ## @param image.repository Image name, with its registry
  repository: ghcr.io/conclave-dev/conclave
  ## @param image.tag Image tag, of version 0.7.0 or later. Defaults to the chart's appVersion
  tag: ""
  ## @param image.digest Image digest, which overrides the tag
  digest: ""
  ## @param image.pullPolicy Image pull policy
  pullPolicy: IfNotPresent
  ## @param image.pullSecrets Names of Secrets for a private registry
  pullSecrets: []

storage:
  ## @param storage.size Size of each member's volume. Immutable; edit the claims to grow them
  size: 8Gi
  ## @param storage.storageClassName Storage class; empty selects the default, and `-` none. Immutable
  storageClassName: ""

server:
  ## @param server.autoCompaction History to keep: a duration, or a number of revisions. 0 keeps all
  autoCompaction: 1h
  ## @param server.quotaBytes Store size above which writes are rejected
  quotaBytes: 2147483648
  ## @param server.extraArgs Further server flags, as `--name=value`
  extraArgs: []

## @section Other protocols

zookeeper:
  ## @param zookeeper.enabled Serve ZooKeeper's protocol on port 2181
  enabled: false
  ## @param zookeeper.plaintext Serve it without TLS, even if the client port has TLS
  plaintext: false
  ## @param zookeeper.saslUsersSecret SASL users, one `user:password` per line, as `{name: SECRET, key: KEY}`. Needs a root password or client certificates
  saslUsersSecret: {}
  ## @param zookeeper.allowAnonymous Admit clients without a login despite a password or SASL users
  allowAnonymous: false

discovery:
  ## @param discovery.dns Answer DNS queries for registered services on port 53 of the Service
  dns: false
  ## @param discovery.consul Serve Consul's HTTP API on port 8500
  consul: false
  ## @param discovery.plaintext Serve that API without TLS, even if the client port has TLS
  plaintext: false
  ## @param discovery.anonymousUser User for DNS queries, and for Consul's clients without a token
  anonymousUser: ""
  ## @param discovery.healthCheckTargets Networks that health checks may probe, as `[10.244.0.0/16]`
  healthCheckTargets: []

## @section Security

auth:
  ## @param auth.rootPassword Enables authentication, with this first password for `root`
  rootPassword: ""
  ## @param auth.existingSecret Secret that holds the password instead
  existingSecret: ""
  ## @param auth.existingSecretPasswordKey Key of the password in that Secret
  existingSecretPasswordKey: password
  ## @param auth.anonymousUser User for etcd's calls without credentials, while a running release gets its password. The release counts as open meanwhile
  anonymousUser: ""
  ## @param auth.serviceAccountTokens Accept Pods' tokens that have the audience `SERVICE.NAMESPACE.svc`
  serviceAccountTokens: false

tls:
  ## @param tls.existingSecret Enables TLS, with `ca.crt`, `tls.crt` and `tls.key` from this Secret
  existingSecret: ""
  ## @param tls.issuerRef Enables TLS, with a certificate from this cert-manager issuer, as `{name: NAME}`
  issuerRef: {}
  ## @param tls.trustBundle Trusted CAs in place of the certificate's `ca.crt`, as `{name: SECRET, key: KEY}`
  trustBundle: {}
  ## @param tls.extraDnsNames Further names for the certificate from cert-manager
  extraDnsNames: []
  ## @param tls.requireClientCertificates Accept only clients with a certificate from the CA
  requireClientCertificates: false

networkPolicy:
  ## @param networkPolicy.enabled Admit only the listed clients and this chart's own Pods. Empty means `true`, unless Helm sees that a release with credentials has no policy yet
  enabled: ""
  ## @param networkPolicy.clients [array, default: Pods of the namespace] NetworkPolicy peers that may use any protocol
  clients: [{podSelector: {}}]
  ## @param networkPolicy.dnsClients [array, default: Pods of kube-system] Further peers that may send DNS queries
  dnsClients: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]

## @section Pods and Service

pod:
  ## @param pod.resources [object] Resources of a member. The default requests 100m of CPU and 256Mi
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
  ## @param pod.antiAffinity `soft` prefers a node for each member, and `hard` requires it
  antiAffinity: soft
  ## @param pod.affinity Affinity of the members. A `podAntiAffinity` replaces `pod.antiAffinity`
  affinity: {}
  ## @param pod.topologySpreadConstraints Replaces the even spread over nodes and zones
  topologySpreadConstraints: []
  ## @param pod.nodeSelector Node labels that all Pods require
  nodeSelector: {}
  ## @param pod.tolerations Tolerations of all Pods
  tolerations: []
  ## @param pod.priorityClassName Priority class of all Pods
  priorityClassName: ""
  ## @param pod.serviceAccountName Existing service account of all Pods, for a cloud identity
  serviceAccountName: ""
  ## @param pod.securityContext Overrides for the security context of all Pods
  securityContext: {}
  ## @param pod.labels Extra labels for the members
  labels: {}
  ## @param pod.annotations Annotations for the members
  annotations: {}
  ## @param pod.env Extra environment variables for the members
  env: []

service:
  ## @param service.type Type of the client Service. A `NodePort` needs credentials, and a `LoadBalancer` needs them or source ranges
  type: ClusterIP
  ## @param service.loadBalancerSourceRanges Networks that may use the load balancer. The policy admits them too, unless `networkPolicy.enabled` is set
  loadBalancerSourceRanges: []
  ## @param service.allocateLoadBalancerNodePorts Give the load balancer node ports, which needs credentials. Empty means `false` with source ranges
  allocateLoadBalancerNodePorts: ""
  ## @param service.externalTrafficPolicy `Cluster`, or `Local` to keep the callers' addresses. Empty means `Local` with source ranges, or with the default policy under `helm template`
  externalTrafficPolicy: ""
  ## @param service.annotations Annotations for the client Service
  annotations: {}

test:
  ## @param test.labels Extra labels for the Pod of `helm test`
  labels: {}
  ## @param test.annotations Annotations for that Pod
  annotations: {}
  ## @param test.resources Its resources. The default requests 50m of CPU and 64Mi, with the members' limits
  resources: {}

metrics:
  ## @param metrics.clusterLabel Label that names the cluster in alerts. Change it if Thanos or Mimir use `cluster`
  clusterLabel: cluster
  serviceMonitor:
    ## @param metrics.serviceMonitor.enabled Create a ServiceMonitor for the Prometheus operator
    enabled: false
    ## @param metrics.serviceMonitor.labels Labels by which Prometheus selects it
    labels: {}
  prometheusRule:
    ## @param metrics.prometheusRule.enabled Create alerts for this cluster. Needs the ServiceMonitor
    enabled: false
    ## @param metrics.prometheusRule.labels Labels by which Prometheus selects the rules
    labels: {}
    ## @param metrics.prometheusRule.runbooks [string, default: The manual] URL of the runbook page that alerts link to
    runbooks: https://github.com/conclave-dev/conclave/blob/main/docs/kubernetes/runbooks.md

## @section Backups

backup:
  ## @param backup.schedule Cron schedule in UTC, such as `0 */6 * * *`. Empty disables backups
  schedule: ""
  ## @param backup.place `claim`, or `url` with `credentials` and `endpoint`; optionally `encryptionKeySecret`
  place: {}
  keep:
    ## @param backup.keep.last Keep this many of the newest backups
    last: 24
    ## @param backup.keep.days Also keep backups younger than this many days
    days: 14
  ## @param backup.resources [object] Resources of a backup. The default requests 50m of CPU and 128Mi
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
  pod:
    ## @param backup.pod.labels Extra labels for a backup's Pod
    labels: {}
    ## @param backup.pod.annotations Annotations for that Pod
    annotations: {}

restore:
  ## @param restore.backup Name of the backup with which empty volumes start
  backup: ""
  ## @param restore.snapshot Name of an etcd snapshot file, instead of a backup
  snapshot: ""
  ## @param restore.place Location of either. Defaults to `backup.place`
  place: {}
  ## @param restore.extraArgs Further flags of `conclavectl backup restore`
  extraArgs: []

## @section Names and global values

## @param nameOverride Replaces the chart's name in `RELEASE-conclave`. Immutable
nameOverride: ""
## @param fullnameOverride Replaces that whole name. Immutable
fullnameOverride: ""
## @param commonLabels Labels for all objects
commonLabels: {}
## @param clusterDomain DNS domain of Kubernetes, for cert-manager and `fromBitnami`
clusterDomain: cluster.local

global:
  ## @param global.imageRegistry Replaces the registry in `image.repository`
  imageRegistry: ""
  ## @param global.imagePullSecrets Added to `image.pullSecrets`
  imagePullSecrets: []
  ## @param global.storageClass Overrides `storage.storageClassName`
  storageClass: ""
  ## @param global.defaultStorageClass Applies if `storage.storageClassName` is empty
  defaultStorageClass: ""

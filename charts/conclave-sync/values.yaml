## @section Sync

## @param installation A name that no other sync of the Conclave cluster has, in letters, digits and dashes. Defaults to `NAMESPACE-RELEASE`. If it is empty at an upgrade, the installed name stays
installation: ""
## @param exportTtlSeconds Time for which exported instances outlive the sync
exportTtlSeconds: 600
## @param replicas Number of Pods. One is active; the others stand by
replicas: 2

watch:
  ## @param watch.namespaces Namespaces whose Services are synced. Empty means the release's namespace
  namespaces: []
  ## @param watch.allNamespaces Sync the Services of all namespaces. Anyone who can annotate a Service then acts with the sync's permissions
  allNamespaces: false

image:
  ## @param image.repository Image repository
  repository: ghcr.io/conclave-dev/conclave
  ## @param image.tag Image tag. Defaults to the chart's appVersion
  tag: ""
  ## @param image.digest Image digest (`sha256:…`). Overrides the tag
  digest: ""
  ## @param image.pullPolicy `IfNotPresent`, `Always` or `Never`
  pullPolicy: IfNotPresent
  ## @param image.pullSecrets Image pull Secrets, as `[{name: …}]`
  pullSecrets: []

log:
  ## @param log.filter Log filter, such as `info` or `info,conclave_operator=debug`
  filter: info
  ## @param log.json Log one JSON object per line
  json: false

## @section Connection to Conclave

conclave:
  ## @param conclave.endpoints Required. Client URLs of the cluster, such as `https://orders.shop.svc:2379`
  endpoints: []
  ca:
    ## @param conclave.ca.configMap ConfigMap with the CAs to trust, such as `orders-ca`
    configMap: ""
    ## @param conclave.ca.secret Secret with the CAs to trust. Defaults to `login.certificateSecret`
    secret: ""
    ## @param conclave.ca.key Key of the CAs in that ConfigMap or Secret
    key: ca.crt

login:
  ## @param login.tokenAudience Log in with the ServiceAccount's token for this audience, such as `orders.shop.svc`
  tokenAudience: ""
  ## @param login.tokenLifetimeSeconds Lifetime of that token, within the members' `max-lifetime`. Exports outlast an outage of the API server for a fifth of it
  tokenLifetimeSeconds: 86400
  ## @param login.certificateSecret Log in with `tls.crt` and `tls.key` from this Secret
  certificateSecret: ""
  ## @param login.user Log in as this user, with a password
  user: ""
  passwordSecret:
    ## @param login.passwordSecret.name Secret that holds the password
    name: ""
    ## @param login.passwordSecret.key Key of the password in that Secret
    key: password

## @section Permissions

serviceAccount:
  ## @param serviceAccount.create Create a service account for the sync
  create: true
  ## @param serviceAccount.name Name of the service account. Defaults to the name of the Deployment
  name: ""
  ## @param serviceAccount.annotations Annotations for the service account
  annotations: {}

rbac:
  ## @param rbac.create Grant the service account the permissions that the sync needs
  create: true

## @section Monitoring

metrics:
  serviceMonitor:
    ## @param metrics.serviceMonitor.enabled Create a ServiceMonitor for the Prometheus operator
    enabled: false
    ## @param metrics.serviceMonitor.labels Labels by which Prometheus selects the ServiceMonitor
    labels: {}
  prometheusRule:
    ## @param metrics.prometheusRule.enabled Create alerts, which fire before exported instances expire
    enabled: false
    ## @param metrics.prometheusRule.labels Labels by which Prometheus selects the rules
    labels: {}
    ## @param metrics.prometheusRule.runbooks URL of the runbook page that alerts link to
    runbooks: https://github.com/conclave-dev/conclave/blob/main/docs/kubernetes/runbooks.md

## @section Pods

## @param resources [object] CPU and memory of the sync
resources:
  requests: {cpu: 100m, memory: 64Mi}
  limits: {memory: 256Mi}
## @param extraEnv Extra environment variables, as `[{name: …, value: …}]`
extraEnv: []
## @param podLabels Extra Pod labels
podLabels: {}
## @param podAnnotations Pod annotations
podAnnotations: {}
## @param podSecurityContext Pod security context. If empty, the sync runs as user 65532, except on OpenShift
podSecurityContext: {}
## @param nodeSelector Node selector
nodeSelector: {}
## @param tolerations Tolerations
tolerations: []
## @param affinity Affinity rules. If empty, the Pods prefer different nodes
affinity: {}
## @param topologySpreadConstraints Topology spread constraints
topologySpreadConstraints: []
## @param priorityClassName Priority class
priorityClassName: ""

## @section Names

## @param nameOverride Replaces the chart name in names and labels
nameOverride: ""
## @param fullnameOverride Replaces the generated object name
fullnameOverride: ""
## @param commonLabels Labels for all objects of this release
commonLabels: {}
## @param extraObjects Extra manifests to install with this release
extraObjects: []

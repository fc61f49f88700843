## @section Operator

## @param replicas Number of operator Pods. One is active; the others stand by
replicas: 1
## @param namespace Manage clusters in this namespace only. Empty means all namespaces
namespace: ""

image:
  ## @param image.repository Image repository. The operator and the members use the same image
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

## @section Custom resource definitions

crds:
  ## @param crds.enabled Install and upgrade the CRDs with this chart
  enabled: true
  ## @param crds.keep Keep the CRDs on uninstall. Deleting them deletes every cluster
  keep: true

## @section Permissions

serviceAccount:
  ## @param serviceAccount.create Create a service account for the operator
  create: true
  ## @param serviceAccount.name Name of the service account. Defaults to the name of the Deployment
  name: ""
  ## @param serviceAccount.annotations Annotations for the service account
  annotations: {}

rbac:
  ## @param rbac.create Grant the service account the permissions that the operator needs
  create: true
  ## @param rbac.aggregate Add Conclave's resources to the built-in view, edit and admin roles
  aggregate: true
  ## @param rbac.nodes Let the operator read nodes. Set to false to install without cluster-wide permissions
  nodes: true

delivery:
  ## @param delivery.enabled Deliver CA bundles and users' Secrets to applications' namespaces. Adds permissions for ConfigMaps and namespaces
  enabled: false

## @section Applications

joinPolicy:
  ## @param joinPolicy.enabled Add conclavectl and a login to new Pods with the label `conclave.dev/join`. Needs MutatingAdmissionPolicy (Kubernetes 1.36)
  enabled: false

## @section Monitoring

metrics:
  ## @param metrics.clusterLabel Label that names the cluster in series, alerts and dashboards. Change it if Thanos or Mimir use `cluster`, in both charts alike
  clusterLabel: cluster
  serviceMonitor:
    ## @param metrics.serviceMonitor.enabled Create a ServiceMonitor for the Prometheus operator
    enabled: false
    ## @param metrics.serviceMonitor.labels Labels by which Prometheus selects the ServiceMonitor
    labels: {}
  prometheusRule:
    ## @param metrics.prometheusRule.enabled Create alerts for the operator and for clusters that need manual action
    enabled: false
    ## @param metrics.prometheusRule.labels Labels by which Prometheus selects the rules
    labels: {}
    ## @param metrics.prometheusRule.runbooks URL of the runbook page that alerts link to
    runbooks: https://github.com/conclave-dev/conclave/blob/main/docs/kubernetes/runbooks.md
  dashboards:
    ## @param metrics.dashboards.enabled Create Grafana dashboards for the clusters and the operator
    enabled: false
    ## @param metrics.dashboards.labels [object] Labels by which Grafana's sidecar selects the dashboards
    labels: {grafana_dashboard: "1"}
    ## @param metrics.dashboards.annotations Annotations for the dashboards, such as `grafana_folder`
    annotations: {}

## @section Network

networkPolicy:
  ## @param networkPolicy.enabled Limit outgoing connections to the API server, DNS and members
  enabled: false
  ## @param networkPolicy.apiServerPorts [array, default: 443 and 6443] Service and target ports of the API server
  apiServerPorts: [443, 6443]

## @section Pods

## @param resources [object] CPU and memory of the operator
resources:
  requests: {cpu: 100m, memory: 32Mi}
  limits: {memory: 256Mi}
## @param extraEnv Extra environment variables, as `[{name: …, value: …}]`
extraEnv: []
## @param podLabels Extra Pod labels
podLabels: {}
## @param podAnnotations Pod annotations
podAnnotations: {}
## @param podSecurityContext Pod security context. If empty, the operator runs as user 65532, except on OpenShift
podSecurityContext: {}
## @param nodeSelector Node selector
nodeSelector: {}
## @param tolerations Tolerations
tolerations: []
## @param affinity Affinity rules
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

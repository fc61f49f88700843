# Overrides every name, and enables every optional feature that all supported versions of Kubernetes have.
replicas: 2
image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", pullSecrets: [{name: registry}]}
log: {filter: "info,conclave_operator=debug", json: true}
serviceAccount: {name: keeper, annotations: {example.com/role: keeper}}
delivery: {enabled: true}
metrics:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}, runbooks: https://wiki.example.com/conclave}
  dashboards: {enabled: true, labels: {dashboards: "yes"}, annotations: {grafana_folder: Conclave}}
networkPolicy: {enabled: true, apiServerPorts: [6443]}
extraEnv: [{name: HTTPS_PROXY, value: "http://proxy:3128"}]
podLabels: {team: storage}
podAnnotations: {example.com/note: x}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: control, operator: Exists}]
affinity: {nodeAffinity: {}}
topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway}]
priorityClassName: system-cluster-critical
commonLabels: {owner: platform}
extraObjects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: more}}]

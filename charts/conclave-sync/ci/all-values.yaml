# Enables every optional feature.
installation: east
conclave: {endpoints: ["https://orders.shop.svc:2379"], ca: {configMap: orders-ca}}
login: {tokenAudience: orders.shop.svc}
watch: {namespaces: [web, "2024"]}
image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef", pullSecrets: [{name: registry}]}
log: {filter: debug, json: true}
serviceAccount: {name: sync, annotations: {example.com/role: sync}}
metrics:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}, runbooks: https://wiki.example.com/conclave}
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

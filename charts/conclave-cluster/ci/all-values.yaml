replicas: 5
version: 0.8.0
image: {repository: registry.example.com/conclave, pullPolicy: Always, pullSecrets: [{name: registry}]}
storage: {size: 20Gi, storageClassName: fast, whenDeleted: Delete, whenScaled: Retain}
tls: {hosts: [orders.example.com]}
auth: Enabled
users:
  billing: [{access: ReadWrite, prefix: /billing/}, {access: Read, key: /rate}]
  nobody: []
server: {quotaBytes: 8589934592, autoCompaction: 1h, heartbeatMs: 100, electionMs: 1000, maxRequestBytes: 1572864, logLevel: info}
pod:
  labels: {team: storage}
  resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 2Gi}}
  tolerations: [{key: storage, operator: Exists}]
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
update: {strategy: Supervised, minReadySeconds: 30}
repair: {replace: false, silentSeconds: 600}
backup:
  schedule: 0 */6 * * *
  suspend: true
  place: {url: s3://bucket/prod, credentials: bucket, endpoint: "https://minio.example.com:9000", authority: ca.crt}
  keep: {last: 10, days: 30}
  historyLimit: 3
restore: {place: {claim: backups}, backup: conclave-20261121T234600Z-0000000000000012345-9f3c61d2a04b77e5}
fullnameOverride: orders
commonLabels: {owner: platform}
metrics:
  podMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}, runbooks: https://wiki.example.com/conclave}
networkPolicy:
  enabled: true
  clients: [{namespaceSelector: {matchLabels: {team: shop}}}, {ipBlock: {cidr: 10.0.0.0/8}}]
  operatorNamespace: operators
annotations: {helm.sh/resource-policy: keep}
extraObjects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: more}}]

replicas: 5
fullnameOverride: orders
fromBitnami: true
image: {tag: 0.8.0-1, pullSecrets: [{name: own}]}
global: {imageRegistry: registry.example.com, imagePullSecrets: [shared], storageClass: fast}
server: {autoCompaction: 1000000, quotaBytes: 4294967296, extraArgs: [--max-txn-ops=256]}
discovery: {dns: true, consul: true, plaintext: true, anonymousUser: dns, healthCheckTargets: [10.244.0.0/16]}
zookeeper: {enabled: true, saslUsersSecret: {name: zookeeper, key: users}}
networkPolicy: {enabled: true}
auth: {rootPassword: secret, serviceAccountTokens: true}
tls:
  issuerRef: {name: authority}
  trustBundle: {name: authorities, key: bundle.pem}
  extraDnsNames: [conclave.example.com]
  requireClientCertificates: true
test: {labels: {sidecar.istio.io/inject: "false"}, annotations: {linkerd.io/inject: disabled}, resources: {requests: {cpu: 100m}}}
commonLabels: {team: shop}
pod:
  antiAffinity: hard
  nodeSelector: {disk: ssd}
  tolerations: [{key: storage, operator: Exists}]
  securityContext: {runAsUser: 1000680000}
  labels: {tier: storage}
  annotations: {owner: shop}
  env: [{name: ETCD_LOG_LEVEL, value: warn}]
service: {type: LoadBalancer, loadBalancerSourceRanges: [192.0.2.0/24], annotations: {owner: shop}}
metrics:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}, runbooks: runbooks}
backup:
  schedule: 0 * * * *
  pod: {labels: {sidecar.istio.io/inject: "false"}, annotations: {linkerd.io/inject: disabled}}
  place: {url: "s3://bucket/shop", endpoint: "https://store.example.com", credentials: bucket, encryptionKeySecret: {name: backup, key: key}}
restore: {snapshot: snapshot.db, place: {claim: old}}

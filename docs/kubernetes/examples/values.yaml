# What the examples need from the cluster `orders` in the namespace `shop`.
auth: Enabled
# A Pod with a token has no certificate.
tls: {clientCertificates: Optional}
# Each prefix includes the namespace of the Pods that write it.
users:
  scheduler: [{access: ReadWrite, prefix: scheduler-shop/}]
  web: [{access: ReadWrite, prefix: web-web/}, {access: ReadWrite, prefix: web-leader-web/}]
  sync: [{access: Read, prefix: web-web/}, {access: ReadWrite, prefix: conclave-sync/web-conclave-sync/}]
  dns: [{access: Read, prefix: web-web/}]
serviceAccounts:
  web: [{namespace: web, name: web}]
  sync: [{namespace: web, name: conclave-sync}]
# Only callers that use Conclave's DNS need this line and the user `dns`.
discovery: {dns: true, anonymousUser: dns}
networkPolicy:
  clients:
    - podSelector: {}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}

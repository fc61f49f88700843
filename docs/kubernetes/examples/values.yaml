# What the examples need from the cluster `orders` in the namespace `shop`.
auth: Enabled
# A Pod with a token has no certificate.
tls: {clientCertificates: Optional}
users:
  scheduler: [{access: ReadWrite, prefix: scheduler/}]
  web: [{access: ReadWrite, prefix: web/}, {access: ReadWrite, prefix: web-leader/}]
  sync: [{access: Read, prefix: web/}, {access: ReadWrite, prefix: conclave-sync/main/}]
  dns: [{access: Read, prefix: web/}]
serviceAccounts:
  web: [{namespace: web, name: web}]
  sync: [{namespace: web, name: conclave-sync}]
# Only callers that use Conclave's DNS need this line and the user `dns`.
discovery: {dns: true, anonymousUser: dns}
networkPolicy:
  clients:
    - podSelector: {}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}

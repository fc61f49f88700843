# What the two examples need from the cluster `orders` in the namespace `shop`.
auth: Enabled
# A Pod with a token has no certificate.
tls: {clientCertificates: Optional}
users:
  scheduler: [{access: ReadWrite, prefix: scheduler/}]
  web: [{access: ReadWrite, prefix: web/}, {access: ReadWrite, prefix: web-leader/}]
  dns: [{access: Read, prefix: web/}]
serviceAccounts:
  web: [{namespace: web, name: web}]
discovery: {dns: true, anonymousUser: dns}
networkPolicy:
  clients:
    - podSelector: {}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}

# What the two examples need from the cluster `orders` in the namespace `shop`.
auth: Enabled
users:
  scheduler: [{access: ReadWrite, prefix: scheduler/}]
  web: [{access: ReadWrite, prefix: web/}]
  dns: [{access: Read, prefix: web/}]
discovery: {dns: true, anonymousUser: dns}
networkPolicy:
  clients:
    - podSelector: {}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}

readReplicas: 2
auth: Enabled
tls: {clientCertificates: Optional}
console: ReadOnly
discovery: {dns: true, dnsDomain: shop, httpSd: true, consul: true, xds: true, anonymousUser: dns, healthCheckTargets: [10.244.0.0/16]}
zookeeper: {enabled: true, saslUsersSecret: {name: zookeeper, key: users}}
networkPolicy: {enabled: true}

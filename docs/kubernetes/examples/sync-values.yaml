# Connects charts/conclave-sync to the cluster `orders` in the namespace `shop`, as the user `sync` of values.yaml.
# That user needs the prefix `conclave-sync/INSTALLATION/`. The installation's name defaults to NAMESPACE-RELEASE.
conclave:
  endpoints: ["https://orders.shop.svc:2379"]
  ca: {configMap: orders-ca}
login: {tokenAudience: orders.shop.svc}

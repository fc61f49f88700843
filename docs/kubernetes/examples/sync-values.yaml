# Connects charts/conclave-sync to the cluster `orders` in the namespace `shop`, as the user `sync` of values.yaml.
# That user needs the prefix `conclave-sync/INSTALLATION/`.
# The name is that of the Kubernetes cluster, and the sync's namespace.
installation: main-web
conclave:
  endpoints: ["https://orders.shop.svc:2379"]
  ca: {configMap: orders-ca}
login: {tokenAudience: orders.shop.svc}

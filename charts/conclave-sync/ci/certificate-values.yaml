installation: east
conclave: {endpoints: ["https://orders.shop.svc:2379"]}
login: {certificateSecret: orders-user-sync}
watch: {allNamespaces: true}

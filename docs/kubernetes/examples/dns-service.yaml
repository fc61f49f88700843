# Lets callers outside Kubernetes query the DNS of the cluster `orders`. Queries carry no credentials, so add your
# cloud's annotation for an internal load balancer.
apiVersion: v1
kind: Service
metadata: {name: orders-outside-dns, namespace: shop}
spec:
  type: LoadBalancer
  # Members then see the callers' own addresses, which `dnsAllow` and the network policy check.
  externalTrafficPolicy: Local
  selector: {conclave.dev/cluster: orders, conclave.dev/serves: "true"}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}

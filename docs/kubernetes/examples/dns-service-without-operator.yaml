# Lets callers outside Kubernetes query the DNS of the release `demo`. Queries carry no credentials, so add your cloud's
# annotation for an internal load balancer. With a network policy, add the callers to `networkPolicy.dnsClients`.
# Only private addresses may send queries, unless `server.extraArgs` sets --dns-allow.
# The answers usually hold the addresses of Pods, so callers need a route to those.
apiVersion: v1
kind: Service
metadata: {name: demo-conclave-outside-dns}
spec:
  type: LoadBalancer
  # Members then see the callers' own addresses, which --dns-allow and the network policy check.
  externalTrafficPolicy: Local
  selector: {conclave.dev/member-of: demo-conclave}
  ports:
    - {name: dns, port: 53, targetPort: 8600, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: 8600, protocol: TCP}

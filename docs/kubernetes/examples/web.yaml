# Each Pod is an instance of the service `web` while its program listens.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: web
          image: conclave-example
          command: [conclavectl, service, register, web, "$(POD_IP):8080", --]
          args: [python3, -m, http.server, "--bind=$(POD_IP)", "8080"]
          readinessProbe: {tcpSocket: {port: 8080}}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: CONCLAVECTL_ENDPOINTS, value: "https://orders.shop.svc:2379"}
            - {name: CONCLAVECTL_CACERT, value: /etc/conclave/ca.crt}
            - {name: CONCLAVECTL_CERT, value: /etc/conclave/tls.crt}
            - {name: CONCLAVECTL_KEY, value: /etc/conclave/tls.key}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          # Do not use subPath: such a mount never gets the renewed certificate.
          volumeMounts: [{name: conclave, mountPath: /etc/conclave, readOnly: true}]
      volumes: [{name: conclave, secret: {secretName: conclave-client}}]
---
apiVersion: cert-manager.io/v1
kind: ClusterIssuer
metadata: {name: orders}
spec: {ca: {secretName: orders-authority}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: conclave-client, namespace: web}
spec:
  secretName: conclave-client
  issuerRef: {kind: ClusterIssuer, name: orders}
  # The Conclave user.
  commonName: web
  usages: [digital signature, client auth]

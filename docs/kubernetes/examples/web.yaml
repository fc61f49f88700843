# One Pod runs a stock image's web server and registers it. The other waits for the lock.
# Conclave adds the lines marked `# +`, and the ServiceAccount. The label needs the operator's join policy.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: web
  namespace: web
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  namespace: web
spec:
  replicas: 2
  minReadySeconds: 10 # +
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
        conclave.dev/join: orders.shop # +
    spec:
      serviceAccountName: web # + account
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: web
          image: python:3.15-alpine
          command: [/conclave/conclavectl, lock, "web-leader-$(POD_NAMESPACE)", "--ready-url=http://0.0.0.0:8081", --, # +
                    /conclave/conclavectl, service, register, "web-$(POD_NAMESPACE)", ":8080", --check=/, --interval=2s, --] # +
          args: [python3, -m, http.server, "--bind=$(POD_IP)", "8080"]
          resources:
            requests:
              cpu: 100m
          readinessProbe: # + probe
            httpGet: # + probe
              path: / # + probe
              port: 8081 # + probe
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]

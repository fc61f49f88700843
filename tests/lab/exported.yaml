# Pods that know nothing of Conclave, and a Service that exports them.
apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  replicas: 2
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      # As the first process of its container, Python ignores SIGTERM.
      terminationGracePeriodSeconds: 3
      containers:
        - name: api
          image: python:3.15-alpine
          command: [python3, -m, http.server, "8080"]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
          lifecycle: {preStop: {sleep: {seconds: 3}}}
---
apiVersion: v1
kind: Service
metadata: {name: api, annotations: {conclave.dev/export: api}}
spec:
  selector: {app: api}
  ports: [{port: 80, targetPort: 8080}]

# One Pod runs a stock image's web server and registers it. The other waits for the lock.
# This is web.yaml for the chart without the operator: in the cluster's namespace, and without TLS.
# The names of the lock and the service end with the Pods' namespace, so a copy in another namespace has its own leader.
# If Conclave is not in the namespace `default`, change the token's audience. If the Pods are not in Conclave's
# namespace, admit theirs in `networkPolicy.clients`, and change the endpoint to demo-conclave.NAMESPACE.svc:2379.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  minReadySeconds: 10
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
      annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: conclave-tools}
    spec:
      serviceAccountName: web
      securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: web
          image: python:3.15-alpine
          command: [/conclave/conclavectl, lock, "web-leader-$(POD_NAMESPACE)", "--ready-url=http://0.0.0.0:8081", --,
                    /conclave/conclavectl, service, register, "web-$(POD_NAMESPACE)", ":8080", --check=/, --interval=2s, --]
          args: [python3, -m, http.server, "--bind=$(POD_IP)", "8080"]
          resources: {requests: {cpu: 100m}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          readinessProbe: {httpGet: {path: /, port: 8081}}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: CONCLAVECTL_ADVERTISE_HOST, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: CONCLAVECTL_ENDPOINTS, value: "demo-conclave:2379"}
            - {name: CONCLAVECTL_TOKEN_FILE, value: /run/conclave/token}
          # The token is renewed, so do not mount it with subPath.
          volumeMounts: [{name: conclave-tools, mountPath: /conclave}, {name: conclave-login, mountPath: /run/conclave}]
      initContainers:
        - name: conclave-tools
          image: CONCLAVE_IMAGE
          command: [conclavectl, copy-self, /conclave]
          resources: {requests: {cpu: 100m}}
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true,
                            capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
          volumeMounts: [{name: conclave-tools, mountPath: /conclave}]
      volumes:
        - {name: conclave-tools, emptyDir: {}}
        - name: conclave-login
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: demo-conclave.default.svc, expirationSeconds: 600}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: web}}

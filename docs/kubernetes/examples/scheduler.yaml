# One Pod runs the program, and the other waits for the lock. Both log in with a certificate.
apiVersion: apps/v1
kind: Deployment
metadata: {name: scheduler, namespace: shop}
spec:
  replicas: 2
  minReadySeconds: 10
  selector: {matchLabels: {app: scheduler}}
  template:
    metadata:
      labels: {app: scheduler}
      annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tools}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        - name: tools
          image: CONCLAVE_IMAGE
          command: [conclavectl, copy-self, /conclave]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: tools, mountPath: /conclave}]
      containers:
        - name: scheduler
          image: python:3.15-alpine
          command: [/conclave/conclavectl, lock, "scheduler-$(POD_NAMESPACE)", "--ready-url=http://0.0.0.0:8081", --]
          args:
            - python3
            - -c
            - |
              import os, signal
              print("leading with fencing token", os.environ["CONCLAVE_LOCK_TOKEN"], flush=True)
              signal.pause()
          # This passes while the Pod holds the lock or waits for it.
          readinessProbe: {httpGet: {path: /, port: 8081}}
          resources: {requests: {cpu: 100m}}
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: CONCLAVECTL_ENDPOINTS, value: "https://orders.shop.svc:2379"}
            - {name: CONCLAVECTL_CACERT, value: /etc/conclave/ca.crt}
            - {name: CONCLAVECTL_CERT, value: /etc/conclave/tls.crt}
            - {name: CONCLAVECTL_KEY, value: /etc/conclave/tls.key}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          # Do not use subPath: such a mount never gets the renewed certificate.
          volumeMounts: [{name: tools, mountPath: /conclave}, {name: conclave, mountPath: /etc/conclave, readOnly: true}]
      volumes: [{name: tools, emptyDir: {}}, {name: conclave, secret: {secretName: orders-user-scheduler}}]

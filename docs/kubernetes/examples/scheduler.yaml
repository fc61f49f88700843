# One Pod runs the program, and the other waits for the lock. A readiness probe would stall rollouts on the waiting Pod.
apiVersion: apps/v1
kind: Deployment
metadata: {name: scheduler, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: scheduler}}
  template:
    metadata: {labels: {app: scheduler}}
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: scheduler
          image: conclave-example
          command: [conclavectl, lock, scheduler, --]
          args:
            - python3
            - -c
            - |
              import os, signal
              print("leading with fencing token", os.environ["CONCLAVE_LOCK_TOKEN"], flush=True)
              signal.pause()
          env:
            - {name: CONCLAVECTL_ENDPOINTS, value: "https://orders.shop.svc:2379"}
            - {name: CONCLAVECTL_CACERT, value: /etc/conclave/ca.crt}
            - {name: CONCLAVECTL_CERT, value: /etc/conclave/tls.crt}
            - {name: CONCLAVECTL_KEY, value: /etc/conclave/tls.key}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          # Do not use subPath: such a mount never gets the renewed certificate.
          volumeMounts: [{name: conclave, mountPath: /etc/conclave, readOnly: true}]
      volumes: [{name: conclave, secret: {secretName: orders-user-scheduler}}]

# This Service has no selector. The sync gives it the healthy instances of `web`, with their own ports.
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: web
  annotations:
    conclave.dev/import: web
spec:
  ports:
    - port: 80

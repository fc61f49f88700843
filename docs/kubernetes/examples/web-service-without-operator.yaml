# This Service has no selector. The sync gives it the healthy instances of `web-default`, with their own ports.
# In another namespace, change the annotation to `web-NAMESPACE`.
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations:
    conclave.dev/import: web-default
spec:
  ports:
    - port: 80

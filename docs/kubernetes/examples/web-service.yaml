# This Service has no selector. The sync gives it the healthy instances of `web-NAMESPACE`, with their own ports.
# In another namespace, change the annotation too.
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: web
  annotations:
    conclave.dev/import: web-web
spec:
  ports:
    - port: 80

# With `helm template`, only the API server can refuse another size. Its message quotes nothing but this name.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "conclave.metadata" (list . "-size-is-fixed.use-conclave-operator-to-scale" (include "conclave.selector" . | fromYaml)) | nindent 2 }}
immutable: true
data:
  replicas: {{ quote .Values.replicas }}

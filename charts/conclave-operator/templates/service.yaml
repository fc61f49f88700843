apiVersion: v1
kind: Service
metadata:
  name: {{ include "conclave-operator.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  selector: {{- include "conclave-operator.selector" . | nindent 4 }}
  ports: [{name: metrics, port: 8080, targetPort: metrics}]

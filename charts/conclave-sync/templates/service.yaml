apiVersion: v1
kind: Service
metadata:
  name: {{ include "conclave-sync.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-sync.labels" . | nindent 4 }}
spec:
  selector: {{- include "conclave-sync.selector" . | nindent 4 }}
  ports: [{name: metrics, port: 8080, targetPort: metrics}]

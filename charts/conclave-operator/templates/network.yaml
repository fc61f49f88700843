{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "conclave-operator.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "conclave-operator.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress: [{ports: [{port: metrics}]}]
  egress:
    # The API server's address is not known in advance.
    - ports: {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}}
      {{- end }}
    - ports: [{port: 53, protocol: UDP}, {port: 53}]
    - ports: [{port: 2379}]
      to: [{namespaceSelector: {}, podSelector: {matchExpressions: [{key: conclave.dev/cluster, operator: Exists}]}}]
    # The progress of continuous backups.
    - ports: [{port: 2382}]
      to: [{namespaceSelector: {}, podSelector: {matchExpressions: [{key: conclave.dev/schedule, operator: Exists}]}}]
{{- end }}

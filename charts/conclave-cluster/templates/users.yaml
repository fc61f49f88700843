{{- $passwords := default dict .Values.passwordSecrets }}
{{- range $user := keys $passwords }}
{{- if not (hasKey $.Values.users $user) }}
{{- fail (printf "passwordSecrets.%s has no entry in users" $user) }}
{{- end }}
{{- end }}
{{- range $user, $permissions := .Values.users }}
---
apiVersion: conclave.dev/v1alpha1
kind: ConclaveUser
metadata:
  name: {{ $user | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "conclave-cluster.labels" $ | nindent 4 }}
spec:
  cluster: {{ include "conclave-cluster.name" $ | quote }}
  permissions: {{- toYaml $permissions | nindent 4 }}
  {{- with get $passwords $user }}
  passwordSecret: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

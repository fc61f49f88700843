{{- with .Values.backup }}
{{- if or .schedule .continuous }}
{{- if and .schedule .continuous }}
{{- fail "set only one of backup.schedule and backup.continuous" }}
{{- end }}
{{- if not .place }}
{{- fail "backup.place is needed to store backups" }}
{{- end }}
apiVersion: conclave.dev/v1alpha1
kind: ConclaveBackupSchedule
metadata:
  name: {{ include "conclave-cluster.name" $ | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "conclave-cluster.labels" $ | nindent 4 }}
spec:
  cluster: {{ include "conclave-cluster.name" $ | quote }}
  {{- if .continuous }}
  continuous: {{- toYaml .continuous | nindent 4 }}
  {{- else }}
  schedule: {{ .schedule | quote }}
  {{- end }}
  {{- with .pod }}
  pod: {{- toYaml . | nindent 4 }}
  {{- end }}
  suspend: {{ .suspend }}
  place: {{- toYaml .place | nindent 4 }}
  {{- with .keep }}
  keep: {{- toYaml . | nindent 4 }}
  {{- end }}
  historyLimit: {{ .historyLimit }}
{{- end }}
{{- end }}

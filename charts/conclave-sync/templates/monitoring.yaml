{{- $name := include "conclave-sync.fullname" . }}
{{- $labels := include "conclave-sync.labels" . }}
{{- $metrics := .Values.metrics }}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1" }}
{{- if $metrics.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (fromYaml $labels) $metrics.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "conclave-sync.selector" . | nindent 6 }}
  endpoints: [{port: metrics}]
{{- end }}
{{- if $metrics.prometheusRule.enabled }}
{{- $text := .Files.Get "files/alerts.yaml" | replace "$namespace" .Release.Namespace | replace "$name" $name }}
{{- $missingFor := printf "%ds" (min 300 (div .Values.exportTtlSeconds 5)) }}
{{- $rules := (replace "$missingFor" $missingFor $text | fromYaml).rules }}
{{- range $rules }}
{{- $_ := set .annotations "runbook_url" (printf "%s#%s" $metrics.prometheusRule.runbooks (lower .alert)) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (fromYaml $labels) $metrics.prometheusRule.labels | toYaml | nindent 4 }}
spec:
  groups:
    - name: {{ $name | quote }}
      rules: {{- toYaml $rules | nindent 8 }}
{{- end }}
{{- else if $metrics.serviceMonitor.enabled }}
# SKIPPED: the monitor and alerts need the Prometheus operator. If it is installed, pass `--api-versions monitoring.coreos.com/v1` to `helm template`.
{{- end }}

{{- $name := include "conclave-operator.fullname" . }}
{{- $labels := include "conclave-operator.labels" . }}
{{- $metrics := .Values.metrics }}
{{- if and $metrics.prometheusRule.enabled (not $metrics.serviceMonitor.enabled) }}
{{- fail "metrics.prometheusRule needs metrics.serviceMonitor: an operator that is not scraped would be reported as missing" }}
{{- end }}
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
    matchLabels: {{- include "conclave-operator.selector" . | nindent 6 }}
  # Per-cluster series keep the cluster's namespace label.
  endpoints: [{port: metrics, honorLabels: true}]
{{- end }}
{{- if $metrics.prometheusRule.enabled }}
{{- $text := .Files.Get "files/alerts.yaml" | replace "$namespace" .Release.Namespace | replace "$name" $name }}
{{- $rules := (fromYaml $text).rules }}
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
{{- end }}
{{- if $metrics.dashboards.enabled }}
---
# Grafana's sidecar finds them by a label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ $name }}-dashboards"
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (fromYaml $labels) $metrics.dashboards.labels | toYaml | nindent 4 }}
  {{- with $metrics.dashboards.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data: {{- (.Files.Glob "files/dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}

{{- $name := include "conclave-operator.fullname" . }}
{{- $labels := include "conclave-operator.labels" . }}
{{- $metrics := .Values.metrics }}
{{- $clusterLabel := default "cluster" $metrics.clusterLabel }}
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
  endpoints:
    - port: metrics
      honorLabels: true
      {{- if ne $clusterLabel "cluster" }}
      metricRelabelings: [{sourceLabels: [cluster], targetLabel: {{ quote $clusterLabel }}}, {action: labeldrop, regex: cluster}]
      {{- end }}
{{- end }}
{{- if $metrics.prometheusRule.enabled }}
{{- $text := .Files.Get "files/alerts.yaml" | replace "$namespace" .Release.Namespace | replace "$name" $name }}
{{- $rules := (replace "$labels.cluster" (printf "$labels.%s" $clusterLabel) $text | fromYaml).rules }}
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
data:
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  {{- /* In queries and legends, the label follows a brace or a comma. */}}
  {{ base $path }}: {{- regexReplaceAll `(\{|, )cluster\b` ($.Files.Get $path) (printf "${1}%s" $clusterLabel) | toYaml | indent 2 }}
  {{- end }}
{{- end }}

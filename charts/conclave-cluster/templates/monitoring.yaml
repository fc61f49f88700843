{{- $name := include "conclave-cluster.name" . }}
{{- $labels := include "conclave-cluster.labels" . }}
{{- $metrics := .Values.metrics }}
{{- $clusterLabel := default "cluster" $metrics.clusterLabel }}
{{- if and $metrics.prometheusRule.enabled (not $metrics.podMonitor.enabled) }}
{{- fail "metrics.prometheusRule needs metrics.podMonitor: the alerts select members by the label that it adds" }}
{{- end }}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1" }}
{{- if $metrics.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (fromYaml $labels) $metrics.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector: {matchLabels: {conclave.dev/cluster: {{ $name | quote }}}}
  podMetricsEndpoints: [{port: metrics, relabelings: [{targetLabel: {{ quote $clusterLabel }}, replacement: {{ $name | quote }}}]}]
{{- end }}
{{- /* A hibernated cluster raises no alerts. */}}
{{- if and $metrics.prometheusRule.enabled (not .Values.hibernate) }}
{{- $text := .Files.Get "files/alerts.yaml" | replace "$namespace" .Release.Namespace | replace "$cluster" $name }}
{{- $rules := (replace "$replicas" (toString .Values.replicas) $text | fromYaml).rules }}
{{- range $rules }}
{{- $_ := set . "expr" (replace ", cluster" (printf ", %s" $clusterLabel) .expr) }}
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
    - name: conclave-{{ $name }}
      rules: {{- toYaml $rules | nindent 8 }}
{{- end }}
{{- else if $metrics.podMonitor.enabled }}
# SKIPPED: the monitor and alerts need the Prometheus operator. If it is installed, pass `--api-versions monitoring.coreos.com/v1` to `helm template`.
{{- end }}

{{- $name := include "conclave.name" . }}
{{- $monitor := .Values.metrics.serviceMonitor }}
{{- /* `--reuse-values` leaves out the defaults that the installed chart did not have. */}}
{{- $alerts := default dict .Values.metrics.prometheusRule }}
{{- $clusterLabel := default "cluster" .Values.metrics.clusterLabel }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "conclave.metadata" (list . "" $monitor.labels) | nindent 2 }}
spec:
  selector: {matchLabels: {{ include "conclave.selector" . | fromYaml | toJson }}}
  endpoints:
    - port: metrics
      {{- if $alerts.enabled }}
      relabelings: [{targetLabel: {{ quote $clusterLabel }}, replacement: {{ quote $name }}}]
      {{- end }}
{{- else if $alerts.enabled }}
{{- fail "metrics.prometheusRule needs metrics.serviceMonitor: the alerts select members by the label that it adds" }}
{{- end }}

{{- if $alerts.enabled }}
{{- $files := list "files/alerts.yaml" }}
{{- if .Values.backup.schedule }}
{{- $files = append $files "files/backup-alerts.yaml" }}
{{- end }}
{{- $rules := list }}
{{- range $files }}
{{- $text := $.Files.Get . | replace "$namespace" $.Release.Namespace | replace "$cluster" $name }}
{{- $rules = concat $rules (replace "$replicas" (toString $.Values.replicas) $text | fromYaml).rules }}
{{- end }}
{{- range $rule := $rules }}
{{- $_ := set $rule "expr" (replace ", cluster" (printf ", %s" $clusterLabel) $rule.expr) }}
{{- with $alerts.runbooks }}
{{- $_ := set $rule.annotations "runbook_url" (printf "%s#%s" . (lower $rule.alert)) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "conclave.metadata" (list . "" (default dict $alerts.labels)) | nindent 2 }}
spec:
  groups:
    - name: conclave-{{ $name }}
      rules: {{- toYaml $rules | nindent 8 }}
{{- end }}

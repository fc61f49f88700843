{{- define "conclave-cluster.name" -}}
{{- /* This default must never change: another name is another, empty cluster. */}}
{{- $name := default .Release.Name .Values.fullnameOverride }}
{{- if gt (len $name) 40 }}
{{- fail (printf "the name %s is longer than 40 characters; set fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- /* A version may be too long for a label, or contain "+", which Flux appends with a digest. */}}
{{- define "conclave-cluster.labelValue" -}}
{{ regexReplaceAll "[^A-Za-z0-9._-]" . "_" | trunc 63 | trimAll "._-" | quote }}
{{- end }}

{{- define "conclave-cluster.labels" -}}
app.kubernetes.io/name: conclave
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "conclave-cluster.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "conclave-cluster.url" -}}
{{ ternary "http" "https" (eq .Values.tls.mode "Disabled") }}://{{ include "conclave-cluster.name" . }}
{{- end }}

{{- /* The name of the Secret with the client certificate. */ -}}
{{- define "conclave-cluster.secret" -}}
{{ default (printf "%s-client" (include "conclave-cluster.name" .)) .Values.tls.secrets.client }}
{{- end }}

{{- define "conclave-cluster.version" -}}
{{ default .Chart.AppVersion .Values.version }}
{{- end }}

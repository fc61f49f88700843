{{- define "conclave-sync.name" -}}
{{- default .Chart.Name .Values.nameOverride | lower | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- define "conclave-sync.fullname" -}}
{{- $name := include "conclave-sync.name" . }}
{{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride | trunc 63 | trimSuffix "-" }}
{{- else if hasPrefix (printf "%s-" .Release.Name) $name }}{{ $name }}
{{- else if contains $name .Release.Name }}{{ .Release.Name | trunc 63 | trimSuffix "-" }}
{{- else }}{{ printf "%s-%s" .Release.Name $name | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- /* A Deployment's selector is immutable, so these labels must not change. */}}
{{- define "conclave-sync.selector" -}}
app.kubernetes.io/name: {{ include "conclave-sync.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- /* A version may be too long for a label, or contain "+", which Flux appends with a digest. */}}
{{- define "conclave-sync.labelValue" -}}
{{ regexReplaceAll "[^A-Za-z0-9._-]" . "_" | trunc 63 | trimAll "._-" | quote }}
{{- end }}

{{- define "conclave-sync.labels" -}}
{{ include "conclave-sync.selector" . }}
app.kubernetes.io/version: {{ include "conclave-sync.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "conclave-sync.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "conclave-sync.account" -}}
{{- if .Values.serviceAccount.create }}{{ default (include "conclave-sync.fullname" .) .Values.serviceAccount.name }}
{{- else }}{{ required "serviceAccount.name is needed when serviceAccount.create is false" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{- /* Without a value, an upgrade keeps the installed name, because a new one would orphan the sync's slices. */}}
{{- define "conclave-sync.installation" -}}
{{- $name := .Values.installation }}
{{- if not $name }}
{{- $name = printf "%s-%s" .Release.Namespace .Release.Name }}
{{- $installed := lookup "apps/v1" "Deployment" .Release.Namespace (include "conclave-sync.fullname" .) }}
{{- range dig "spec" "template" "spec" "containers" list $installed }}
{{- range .args }}
{{- if hasPrefix "--installation=" . }}{{ $name = trimPrefix "--installation=" . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "conclave-sync.image" -}}
{{- if .Values.image.digest }}{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else }}{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end }}
{{- end }}

{{- /* The watched namespaces, separated by spaces. Empty means all. */}}
{{- define "conclave-sync.namespaces" -}}
{{- if not .Values.watch.allNamespaces }}{{ default (list .Release.Namespace) .Values.watch.namespaces | join " " }}{{ end }}
{{- end }}

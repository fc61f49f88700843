{{- define "conclave-cluster.name" -}}
{{- $name := .Release.Name }}
{{- if .Values.fullnameOverride }}
{{- $name = .Values.fullnameOverride }}
{{- else if and (not .Chart.IsRoot) (ne .Chart.Name "conclave-cluster") }}
{{- /* An aliased dependency appends its alias, unless it is already installed under the name of the release. */}}
{{- $installed := dict }}
{{- if .Capabilities.APIVersions.Has "conclave.dev/v1alpha1" }}
{{- $installed = lookup "conclave.dev/v1alpha1" "ConclaveCluster" .Release.Namespace $name }}
{{- end }}
{{- if not (regexMatch (printf "^%s-[0-9]+[.]" .Chart.Name) (dig "metadata" "labels" "helm.sh/chart" "" $installed)) }}
{{- $name = printf "%s-%s" $name (lower .Chart.Name | replace "_" "-") }}
{{- end }}
{{- end }}
{{- if gt (len $name) 40 }}
{{- fail (printf "the name %s is longer than 40 characters; set fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "conclave-cluster.labels" -}}
app.kubernetes.io/name: conclave
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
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

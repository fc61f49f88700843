{{- if eq (mod .Values.replicas 2) 0 }}
{{- fail (printf "replicas is %v and must be odd: an even number tolerates no more failures" .Values.replicas) }}
{{- end }}
{{- if regexMatch "^0[.][0-6][.]" (include "conclave-cluster.version" .) }}
{{- fail (printf "version %s is too old: the operator runs 0.7.0 and later. Upgrade the cluster with the earlier operators and charts first" .Values.version) }}
{{- end }}
{{- /* The API server refuses this too, but `helm template` would not show it. */}}
{{- $ownSettings := toJson (list (.Values.server).extraArgs (.Values.pod).env) }}
{{- if and (eq .Values.tls.mode "Disabled") (.Values.zookeeper).enabled (regexMatch `"--zookeeper-require-auth=[^"]|"CONCLAVE_ZOOKEEPER_REQUIRE_AUTH"` $ownSettings) }}
{{- fail "--zookeeper-require-auth needs TLS, or any client of port 2379 could read all znodes. Remove it, or restore a backup into a cluster with TLS" }}
{{- end }}
{{- include "conclave-cluster.checkExposure" . }}
{{- include "conclave-cluster.checkInstalledProtection" . }}
{{- /* All charts of a release share .Release, so it can record the names that other aliases have taken. */}}
{{- $name := include "conclave-cluster.name" . }}
{{- $claim := printf "conclave-cluster/%s" $name }}
{{- if hasKey .Release $claim }}
{{- fail (printf "the dependencies %s and %s both name their cluster %s; set fullnameOverride for the new one" (get .Release $claim) .Chart.Name $name) }}
{{- end }}
{{- $_ := set .Release $claim .Chart.Name }}
apiVersion: conclave.dev/v1alpha1
kind: ConclaveCluster
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-cluster.labels" . | nindent 4 }}
  {{- with .Values.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  replicas: {{ .Values.replicas }}
  {{- with .Values.readReplicas }}
  readReplicas: {{ . }}
  {{- end }}
  {{- with .Values.console }}
  console: {{ . | quote }}
  {{- end }}
  version: {{ include "conclave-cluster.version" . | quote }}
  {{- with .Values.finalizeVersion }}
  finalizeVersion: {{ . | quote }}
  {{- end }}
  {{- if .Values.paused }}
  paused: true
  {{- end }}
  {{- if .Values.hibernate }}
  hibernate: true
  {{- end }}
  {{- with .Values.restore }}
  bootstrap:
    restore: {{- toYaml . | nindent 6 }}
  {{- end }}
  storage:
    size: {{ .Values.storage.size | quote }}
    {{- with .Values.storage.storageClassName }}
    storageClassName: {{ . | quote }}
    {{- end }}
    whenDeleted: {{ .Values.storage.whenDeleted }}
    whenScaled: {{ .Values.storage.whenScaled }}
    {{- range $part := list "labels" "annotations" }}
    {{- with index $.Values.storage $part }}
    {{ $part }}: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- end }}
  tls:
    mode: {{ .Values.tls.mode }}
    {{- if eq (toString .Values.tls.clientCertificates) "Optional" }}
    clientCertificates: Optional
    {{- end }}
    {{- with .Values.tls.hosts }}
    hosts: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.tls.secrets }}
    secrets: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.tls.trustBundle }}
    trustBundle: {{- toYaml . | nindent 6 }}
    {{- end }}
  {{- if ne .Values.auth "Unmanaged" }}
  auth: {{ .Values.auth }}
  {{- end }}
  {{- /* The default policy does not admit the port of Istio's ambient mode, because that also leads to the peer port. */}}
  {{- $pod := deepCopy (default dict .Values.pod) }}
  {{- if and (eq .Values.tls.mode "Disabled") (include "conclave-cluster.hasPolicy" .) }}
  {{- $_ := set $pod "labels" (merge (default dict $pod.labels) (dict "istio.io/dataplane-mode" "none")) }}
  {{- end }}
  {{- with $pod }}
  pod: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- range $part := list "image" "server" "service" "update" "repair" "rootPasswordSecret" "discovery" "zookeeper" }}
  {{- with index $.Values $part }}
  {{ $part }}: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}

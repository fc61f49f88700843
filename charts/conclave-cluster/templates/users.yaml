{{- $cluster := include "conclave-cluster.name" . }}
{{- $passwords := default dict .Values.passwordSecrets }}
{{- $zookeeper := default dict .Values.zookeeperAccess }}
{{- $accounts := default dict .Values.serviceAccounts }}
{{- $namespaces := default dict .Values.secretNamespaces }}
{{- range $value, $byUser := dict "passwordSecrets" $passwords "zookeeperAccess" $zookeeper "serviceAccounts" $accounts "secretNamespaces" $namespaces }}
{{- range $user := keys $byUser }}
{{- if not (hasKey $.Values.users $user) }}
{{- fail (printf "%s.%s has no entry in users" $value $user) }}
{{- end }}
{{- end }}
{{- end }}
{{- /* The cluster of each existing ConclaveUser. `helm template` sees none. */}}
{{- $clusterOf := dict }}
{{- $existing := dict }}
{{- if and .Values.users (.Capabilities.APIVersions.Has "conclave.dev/v1alpha1/ConclaveUser") }}
{{- $existing = lookup "conclave.dev/v1alpha1" "ConclaveUser" .Release.Namespace "" }}
{{- range $existing.items }}
{{- $_ := set $clusterOf .metadata.name .spec.cluster }}
{{- end }}
{{- end }}
{{- range $user, $permissions := .Values.users }}
{{- /* A resource keeps its name. A new one is named after its user, unless that is invalid or another cluster may have it. */}}
{{- $name := printf "%s.%s" $cluster $user }}
{{- $claim := printf "conclave-user/%s" $user }}
{{- $isTaken := or $.Values.prefixUserResources (and $existing $.Values.restore) (hasKey $clusterOf $user) (hasKey $.Release $claim) }}
{{- if not (regexMatch "^[a-z0-9]+((-+|[.])[a-z0-9]+)*$" $user) }}
{{- $name = printf "%s.user-%s" $cluster (sha256sum $user | trunc 8) }}
{{- else if or (eq (get $clusterOf $user) $cluster) (not (or $isTaken (hasKey $clusterOf $name))) }}
{{- $name = $user }}
{{- $_ := set $.Release $claim $cluster }}
{{- end }}
---
apiVersion: conclave.dev/v1alpha1
kind: ConclaveUser
metadata:
  name: {{ $name | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "conclave-cluster.labels" $ | nindent 4 }}
spec:
  cluster: {{ $cluster | quote }}
  {{- if ne $name $user }}
  userName: {{ $user | quote }}
  {{- end }}
  permissions: {{- toYaml $permissions | nindent 4 }}
  {{- with get $passwords $user }}
  passwordSecret: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with get $accounts $user }}
  serviceAccounts: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with get $namespaces $user }}
  secretNamespaces: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if hasKey $zookeeper $user }}
  zookeeper: {{ get $zookeeper $user }}
  {{- end }}
{{- end }}

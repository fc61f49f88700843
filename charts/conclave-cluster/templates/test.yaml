{{- $name := include "conclave-cluster.name" . }}
{{- $image := printf "%s:%s" (default "ghcr.io/conclave-dev/conclave" .Values.image.repository) (default (include "conclave-cluster.version" .) .Values.image.tag) }}
{{- if .Values.image.digest }}
{{- $image = printf "%s@%s" (default "ghcr.io/conclave-dev/conclave" .Values.image.repository) .Values.image.digest }}
{{- end }}
{{- $pod := .Values.pod }}
{{- /* `--reuse-values` leaves out the defaults that the installed chart did not have. */}}
{{- $test := default dict .Values.test }}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if hasKey $pod "securityContext" }}
{{- $context = mergeOverwrite $context $pod.securityContext }}
{{- else if not (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
{{- $context = merge $context (dict "runAsUser" 65532 "runAsGroup" 65532) }}
{{- end }}
{{- /* A label that keeps members apart would keep this Pod off every node that has a member. */}}
{{- $labels := omit (default dict $pod.labels) "conclave.dev/cluster" }}
{{- range dig "affinity" "podAntiAffinity" "requiredDuringSchedulingIgnoredDuringExecution" list $pod }}
{{- range keys (dig "labelSelector" "matchLabels" dict .) }}{{ $_ := unset $labels . }}{{ end }}
{{- range dig "labelSelector" "matchExpressions" list . }}{{ $_ := unset $labels .key }}{{ end }}
{{- end }}
# `helm test` logs in through the client Service, writes a key, and reads it under a lock.
apiVersion: v1
kind: Pod
metadata:
  name: "{{ $name }}-test"
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- merge (include "conclave-cluster.labels" . | fromYaml) (default dict $test.labels) $labels | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with merge dict (default dict $test.annotations) (default dict $pod.annotations) }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {{- toYaml $context | nindent 4 }}
  {{- with pick $pod "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}{{ toYaml . | nindent 2 }}{{ end }}
  {{- with dig "affinity" "nodeAffinity" dict $pod }}
  affinity: {nodeAffinity: {{ toJson . }}}
  {{- end }}
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- $container := dict "image" $image "command" (list "conclavectl") "securityContext" (dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL"))) }}
  {{- $_ := set $container "imagePullPolicy" (default "IfNotPresent" .Values.image.pullPolicy) }}
  {{- $resources := dict "requests" (dict "cpu" "50m" "memory" "64Mi") "limits" (dig "resources" "limits" dict $pod) }}
  {{- $_ := set $container "resources" (default $resources $test.resources) }}
  {{- $flags := list (printf "--endpoints=%s:2379" (include "conclave-cluster.url" .)) }}
  {{- if ne .Values.tls.mode "Disabled" }}
  {{- $flags = concat $flags (list "--cacert=/tls/ca.crt" "--cert=/tls/tls.crt" "--key=/tls/tls.key") }}
  {{- $_ := set $container "volumeMounts" (list (dict "name" "tls" "mountPath" "/tls" "readOnly" true)) }}
  {{- /* With authentication enabled, only the members' certificate may write any key. */}}
  {{- $members := and (eq .Values.auth "Enabled") (eq .Values.tls.mode "Auto") }}
  {{- $secret := ternary (printf "%s-members" $name) (include "conclave-cluster.secret" .) $members }}
  {{- with .Values.tls.trustBundle }}
  volumes:
    - name: tls
      projected:
        sources:
          - secret: {name: {{ quote $secret }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
          - secret: {name: {{ quote .name }}, items: [{key: {{ quote .key }}, path: ca.crt}]}
  {{- else }}
  volumes: [{name: tls, secret: {secretName: {{ quote $secret }}}}]
  {{- end }}
  {{- end }}
  initContainers:
    - {{- merge (dict "name" "put" "args" (concat $flags (list "put" "conclave.dev/test" "written"))) $container | toYaml | nindent 6 }}
  containers:
    - {{- merge (dict "name" "get" "args" (concat $flags (list "lock" "conclave.dev/test-lock" "--" "conclavectl") $flags (list "get" "conclave.dev/test"))) $container | toYaml | nindent 6 }}

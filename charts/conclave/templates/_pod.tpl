{{- /* The parts that members, backup Pods and the test Pod share. */}}

{{- define "conclave.podSettings" -}}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") "fsGroupChangePolicy" "OnRootMismatch" }}
{{- /* OpenShift assigns the IDs itself. */}}
{{- if not (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
{{- /* Bitnami's user owns the data, and not every kind of volume applies fsGroup. */}}
{{- $id := ternary 65532 1001 (not .Values.fromBitnami) }}
{{- $context = merge $context (dict "runAsUser" $id "runAsGroup" $id "fsGroup" $id) }}
{{- end -}}
automountServiceAccountToken: false
{{- /* A Service named etcd or conclave would set variables that the server reads as flags. */}}
enableServiceLinks: false
securityContext: {{ mergeOverwrite $context .Values.pod.securityContext | toJson }}
{{- range $key, $value := pick .Values.pod "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- $secrets := list }}
{{- range concat (default list .Values.global.imagePullSecrets) (default list .Values.image.pullSecrets) }}
{{- $secrets = append $secrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- with $secrets }}
imagePullSecrets: {{ uniq . | toJson }}
{{- end }}
{{- end }}

{{- define "conclave.containerSettings" -}}
image: {{ include "conclave.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{- /* Takes the root context and endpoints. Lets conclavectl reach the cluster as root. */}}
{{- define "conclave.clientEnv" -}}
- {name: CONCLAVECTL_ENDPOINTS, value: {{ last . | quote }}}
{{- if include "conclave.tlsSecret" (first .) }}
- {name: CONCLAVECTL_CACERT, value: /etc/conclave/tls/ca.crt}
- {name: CONCLAVECTL_CERT, value: /etc/conclave/tls/tls.crt}
- {name: CONCLAVECTL_KEY, value: /etc/conclave/tls/tls.key}
{{- end }}
{{- with include "conclave.passwordSource" (first .) }}
- {name: CONCLAVECTL_USER, value: root}
- {name: CONCLAVECTL_PASSWORD, valueFrom: {{ . }}}
{{- end }}
{{- end }}

{{- /* Takes the root context and extra labels. The members' label would make the Services send clients to this Pod. */}}
{{- define "conclave.clientLabels" -}}
{{- merge (include "conclave.labels" (first .) | fromYaml) (omit (default dict (last .)) "conclave.dev/member-of") | toYaml }}
{{- end }}

{{- /* Returns the `mounts` and `volumes` of the certificate. */}}
{{- define "conclave.tlsFiles" -}}
{{- with $secret := include "conclave.tlsSecret" . }}
mounts: [{name: tls, mountPath: /etc/conclave/tls, readOnly: true}]
{{- with $.Values.tls.trustBundle }}
volumes:
  - name: tls
    projected:
      sources:
        - secret: {name: {{ quote $secret }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
        - secret: {name: {{ quote .name }}, items: [{key: {{ quote .key }}, path: ca.crt}]}
{{- else }}
volumes: [{name: tls, secret: {secretName: {{ quote $secret }}}}]
{{- end }}
{{- else }}
mounts: []
volumes: []
{{- end }}
{{- end }}

{{- /* Takes a backup location, and returns its `url` and the `args`, `envFrom`, `mounts` and `volumes` that reach it. */}}
{{- define "conclave.place" -}}
{{- if eq (empty .url) (empty .claim) }}
{{- fail "backup.place or restore.place needs exactly one of url and claim" }}
{{- end }}
{{- $args := list }}
{{- $envFrom := list }}
{{- $mounts := list }}
{{- $volumes := list }}
{{- with .claim }}
{{- $mounts = append $mounts (dict "name" "backups" "mountPath" "/backups") }}
{{- $volumes = append $volumes (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" .)) }}
{{- end }}
{{- with .endpoint }}
{{- $args = append $args (printf "--store-endpoint=%s" .) }}
{{- end }}
{{- with .credentials }}
{{- $envFrom = list (dict "secretRef" (dict "name" .)) }}
{{- $mounts = append $mounts (dict "name" "credentials" "mountPath" "/run/credentials" "readOnly" true) }}
{{- $volumes = append $volumes (dict "name" "credentials" "secret" (dict "secretName" .)) }}
{{- end }}
{{- with .encryptionKeySecret }}
{{- $args = append $args (printf "--encryption-key-file=/run/encryption/%s" .key) }}
{{- $mounts = append $mounts (dict "name" "encryption" "mountPath" "/run/encryption" "readOnly" true) }}
{{- $volumes = append $volumes (dict "name" "encryption" "secret" (dict "secretName" .name)) }}
{{- end }}
{{- dict "url" (default "/backups" .url) "args" $args "envFrom" $envFrom "mounts" $mounts "volumes" $volumes | toYaml }}
{{- end }}

{{- /* Refuses the values that the schema cannot. */}}
{{- define "conclave.checks" -}}
{{- $name := include "conclave.name" . }}
{{- /* The name of the CronJob, NAME-backup, may have 52 characters. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,43}[a-z0-9])?$" $name) }}
{{- fail (printf "%q must be a DNS label of at most 45 characters that starts with a letter: set fullnameOverride" $name) }}
{{- end }}
{{- if and .Values.auth.rootPassword .Values.auth.existingSecret }}
{{- fail "set only one of auth.rootPassword and auth.existingSecret" }}
{{- end }}
{{- if and .Values.tls.issuerRef .Values.tls.existingSecret }}
{{- fail "set only one of tls.issuerRef and tls.existingSecret" }}
{{- end }}
{{- if and .Values.tls.requireClientCertificates (not (include "conclave.tlsSecret" .)) }}
{{- fail "tls.requireClientCertificates needs tls.existingSecret or tls.issuerRef" }}
{{- end }}
{{- if and .Values.restore.backup .Values.restore.snapshot }}
{{- fail "set only one of restore.backup and restore.snapshot" }}
{{- end }}
{{- if and .Values.restore.place (not (or .Values.restore.backup .Values.restore.snapshot)) }}
{{- fail "restore.place needs restore.backup or restore.snapshot, so that all members restore the same data" }}
{{- end }}

{{- /* The members store each other's URLs. Claims outlive the StatefulSet, so they are checked too. */}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $claims := dig "spec" "volumeClaimTemplates" list $installed }}
{{- range until 7 }}
{{- $claims = append $claims (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .)) }}
{{- end }}
{{- range $claims }}
{{- $size := dig "metadata" "annotations" "conclave.dev/replicas" "" . }}
{{- if and $size (ne (int $size) (int $.Values.replicas)) }}
{{- fail (printf "%s has the volumes of %s members, and this chart cannot change replicas. To scale, restore a backup into a cluster of the operator (the charts conclave-operator and conclave-cluster)" $name $size) }}
{{- end }}
{{- $scheme := dig "metadata" "annotations" "conclave.dev/scheme" "" . }}
{{- if and $scheme (ne $scheme (include "conclave.scheme" $)) }}
{{- fail (printf "the members of %s use %s. To turn TLS on or off, restore a backup onto new volumes" $name $scheme) }}
{{- end }}
{{- end }}
{{- end }}

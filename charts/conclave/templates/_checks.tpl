{{- /* Refuses the values that the schema cannot. */}}
{{- define "conclave.checkValues" -}}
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
{{- range list "requireClientCertificates" "trustBundle" }}
{{- if and (get $.Values.tls .) (not (include "conclave.tlsSecret" $)) }}
{{- fail (printf "tls.%s needs tls.existingSecret or tls.issuerRef" .) }}
{{- end }}
{{- end }}
{{- if and .Values.restore.backup .Values.restore.snapshot }}
{{- fail "set only one of restore.backup and restore.snapshot" }}
{{- end }}
{{- if and .Values.restore.place (not (or .Values.restore.backup .Values.restore.snapshot)) }}
{{- fail "restore.place needs restore.backup or restore.snapshot, so that all members restore the same data" }}
{{- end }}
{{- if and .Values.fromBitnami (not .Values.clusterDomain) }}
{{- fail "fromBitnami needs clusterDomain, which is part of the members' URLs" }}
{{- end }}
{{- if include "conclave.isTooOld" (include "conclave.image" .) }}
{{- fail (printf "the image %s is too old for this chart, which needs version 0.7.0 or later. Change or remove image.tag" (include "conclave.image" .)) }}
{{- end }}
{{- include "conclave.checkZooKeeper" . }}
{{- include "conclave.checkZooKeeperLogins" . }}
{{- include "conclave.checkPlaintext" . }}
{{- include "conclave.checkExposure" . }}
{{- end }}

{{- /* Takes an image. Empty unless its tag names a version that current members refuse as a peer. */}}
{{- define "conclave.isTooOld" -}}
{{- if regexMatch ":v?0[.][0-6][.][0-9]+[^/]*$" . }}true{{ end }}
{{- end }}

{{- /* Takes the root context and the server's container. Like etcd, the server exits if a flag is also set as a variable. */}}
{{- define "conclave.checkVariables" -}}
{{- $extraArgs := default list (first .).Values.server.extraArgs }}
{{- $container := last . }}
{{- $cures := dict
  "--quota-backend-bytes" "Remove the variable, and set server.quotaBytes"
  "--auto-compaction-mode" "Remove the variable, and set server.autoCompaction"
  "--auto-compaction-retention" "Remove the variable, and set server.autoCompaction"
}}
{{- $variables := dict }}
{{- range $container.env }}
{{- $_ := set $variables .name (toString .value) }}
{{- end }}

{{- range $argument := concat (rest $container.command) $container.args }}
{{- $flag := first (splitList "=" $argument) }}
{{- $prefixes := list (ternary "CONCLAVE" "ETCD" (regexMatch "bootstrap-or-join|anonymous-user|dns|consul|zookeeper|registry|health-checks" $flag)) }}
{{- $cure := default "The chart sets that flag, so remove the variable from pod.env" (get $cures $flag) }}
{{- if has $argument $extraArgs }}
{{- $prefixes = list "CONCLAVE" "ETCD" }}
{{- $cure = "Remove the flag from server.extraArgs" }}
{{- end }}
{{- range $prefixes }}
{{- $variable := printf "%s_%s" . (trimPrefix "--" $flag | upper | replace "-" "_") }}
{{- if hasKey $variables $variable }}
{{- fail (printf "no member would start, because the variable %s conflicts with the flag %s. %s" $variable $flag $cure) }}
{{- end }}
{{- end }}
{{- end }}

{{- if or (eq (get $variables "ETCD_INITIAL_CLUSTER_STATE") "existing") (has "--initial-cluster-state=existing" $extraArgs) }}
{{- fail "members find out by themselves whether the cluster exists. Remove ETCD_INITIAL_CLUSTER_STATE from pod.env, or its flag from server.extraArgs" }}
{{- end }}
{{- end }}

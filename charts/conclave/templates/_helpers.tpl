{{- /* The name of the StatefulSet and the client Service. An alias changes .Chart.Name, so a parent can have several clusters. */}}
{{- define "conclave.name" -}}
{{- $chart := default .Chart.Name .Values.nameOverride | lower }}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $chart) (contains $chart .Release.Name) }}
{{- default $name .Values.fullnameOverride }}
{{- end }}

{{- /* Claims inherit these labels. Some tools prune objects that have app.kubernetes.io/instance, so that is not among them. */}}
{{- define "conclave.selector" -}}
conclave.dev/member-of: {{ include "conclave.name" . | quote }}
{{- end }}

{{- define "conclave.labels" -}}
{{- $own := dict "app.kubernetes.io/name" "conclave" "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/managed-by" .Release.Service }}
{{- merge $own .Values.commonLabels | toYaml }}
{{- end }}

{{- /* Takes the root context, a suffix for the name, and further labels. */}}
{{- define "conclave.metadata" -}}
{{- $root := first . -}}
name: "{{ include "conclave.name" $root }}{{ index . 1 }}"
namespace: {{ $root.Release.Namespace | quote }}
labels: {{- merge (include "conclave.labels" $root | fromYaml) (index . 2) | toYaml | nindent 2 }}
{{- end }}

{{- /* Helm reads numbers in files as floats, and would print 1e+06. */}}
{{- define "conclave.text" -}}
{{- if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{- define "conclave.image" -}}
{{- $repository := .Values.image.repository }}
{{- with .Values.global.imageRegistry }}
{{- $path := regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "" }}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) $path }}
{{- end }}
{{- $repository }}
{{- with .Values.image.digest }}@{{ . }}{{ else }}:{{ include "conclave.text" (default .Chart.AppVersion .Values.image.tag) }}{{ end }}
{{- end }}

{{- /* Empty without TLS. */}}
{{- define "conclave.tlsSecret" -}}
{{- if .Values.tls.issuerRef }}{{ include "conclave.name" . }}-tls{{ else }}{{ .Values.tls.existingSecret }}{{ end }}
{{- end }}

{{- /* The source of a variable that holds root's password. Empty without authentication. */}}
{{- define "conclave.passwordSource" -}}
{{- if .Values.auth.existingSecret -}}
{secretKeyRef: {name: {{ quote .Values.auth.existingSecret }}, key: {{ quote .Values.auth.existingSecretPasswordKey }}}}
{{- else if .Values.auth.rootPassword -}}
{secretKeyRef: {name: "{{ include "conclave.name" . }}-root", key: password}}
{{- end }}
{{- end }}

{{- define "conclave.scheme" -}}
{{- if include "conclave.tlsSecret" . }}https{{ else }}http{{ end }}
{{- end }}

{{- /* The claims' storage class. Empty stands for the default class, and "-" for none. */}}
{{- define "conclave.storageClass" -}}
{{- coalesce .Values.global.storageClass .Values.storage.storageClassName .Values.global.defaultStorageClass | default "" }}
{{- end }}

{{- /* The DNS domain of the members. */}}
{{- define "conclave.domain" -}}
{{ include "conclave.name" . }}-headless.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The URL of the client Service. */}}
{{- define "conclave.url" -}}
{{ include "conclave.scheme" . }}://{{ include "conclave.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}

{{- /* The client URLs of all members, separated by commas. A parent chart can call this with .Subcharts.conclave. */}}
{{- define "conclave.endpoints" -}}
{{- range $ordinal := until (int .Values.replicas) }}
{{- if $ordinal }},{{ end }}
{{- include "conclave.scheme" $ }}://{{ include "conclave.name" $ }}-{{ $ordinal }}.{{ include "conclave.domain" $ }}:2379
{{- end }}
{{- end }}

{{- /* The flags that identify a member, which the server and a restore must agree on. */}}
{{- define "conclave.memberArgs" -}}
{{- $name := include "conclave.name" . }}
{{- $scheme := include "conclave.scheme" . }}
{{- $domain := include "conclave.domain" . }}
{{- /* A replacement must present the peer URL that the cluster has stored, and Bitnami's are fully qualified. */}}
{{- if .Values.fromBitnami }}
{{- $domain = printf "%s.%s" $domain .Values.clusterDomain }}
{{- end }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:2380" $name . $scheme $name . $domain) }}
{{- end -}}
- --name=$(POD_NAME)
- --data-dir=/var/lib/conclave/data
- --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
- --initial-cluster={{ join "," $members }}
- --initial-cluster-token={{ $domain }}
{{- end }}

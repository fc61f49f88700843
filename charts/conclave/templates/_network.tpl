{{- /* When the release has a network policy, and the refusals that go with it. */}}

{{- /* Empty unless the release gets a policy only because it has no credentials, and networkPolicy.enabled is unset. */}}
{{- define "conclave.hasDefaultPolicy" -}}
{{- if not (or (kindIs "bool" (.Values.networkPolicy).enabled) (include "conclave.needsCredentials" .)) }}true{{ end }}
{{- end }}

{{- /* Empty without a policy. */}}
{{- define "conclave.hasPolicy" -}}
{{- if or (.Values.networkPolicy).enabled (include "conclave.hasDefaultPolicy" .) }}true{{ end }}
{{- end }}

{{- /* Refuses a Service that would offer all keys to anyone outside Kubernetes. */}}
{{- define "conclave.checkExposure" -}}
{{- $ownNamespace := dict "podSelector" dict }}
{{- $listed := without (default list (.Values.networkPolicy).clients) $ownNamespace }}
{{- $isGuarded := or (include "conclave.needsCredentials" .) (and (include "conclave.hasPolicy" .) $listed) }}
{{- if and (ne .Values.service.type "ClusterIP") (not $isGuarded) }}
{{- fail (printf "a %s needs credentials or listed clients, or any caller could read and write all keys. Set auth.rootPassword or tls.requireClientCertificates, or list the callers in networkPolicy.clients with the policy on" .Values.service.type) }}
{{- end }}
{{- end }}

{{- /*
Refuses to add the default policy to a store that has clients already, because those in other namespaces would be cut off.

A restore deletes the StatefulSet and keeps the Service. `helm template` sees neither, but it does see fromBitnami.
*/}}
{{- define "conclave.checkNewPolicy" -}}
{{- if include "conclave.hasDefaultPolicy" . }}
{{- $name := include "conclave.name" . }}
{{- $isInstalled := or (lookup "v1" "Service" .Release.Namespace $name) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- if or .Values.fromBitnami (and $isInstalled (not (lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace $name))) }}
{{- fail (printf "without a password or client certificates, %s would get a network policy that cuts off clients outside its namespace. List those in networkPolicy.clients and set networkPolicy.enabled=true, or set networkPolicy.enabled=false to let every Pod read and write all keys" $name) }}
{{- end }}
{{- end }}
{{- end }}

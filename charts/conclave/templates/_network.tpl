{{- /* The network policy and the client Service, and the refusals that keep them until the members need credentials. */}}

{{- /* Empty under `helm template`, and so under Argo CD. Elsewhere even a list without items is an object. */}}
{{- define "conclave.canLookUp" -}}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{- /* Empty unless this release has a policy now. */}}
{{- define "conclave.hasInstalledPolicy" -}}
{{- $policy := lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace (include "conclave.name" .) }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $policy) .Release.Name }}true{{ end }}
{{- end }}

{{- /*
Empty unless the release gets a policy while networkPolicy.enabled is unset.

Credentials in the values remove no policy, because they protect nothing until the members have restarted.
*/}}
{{- define "conclave.hasDefaultPolicy" -}}
{{- if not (kindIs "bool" (.Values.networkPolicy).enabled) }}
{{- if or (not (include "conclave.needsCredentials" .)) (include "conclave.hasInstalledPolicy" .) (not (include "conclave.canLookUp" .)) }}true{{ end }}
{{- end }}
{{- end }}

{{- /* Empty without a policy. */}}
{{- define "conclave.hasPolicy" -}}
{{- if or (.Values.networkPolicy).enabled (include "conclave.hasDefaultPolicy" .) }}true{{ end }}
{{- end }}

{{- /* The fields of the client Service that decide who can connect from outside Kubernetes. */}}
{{- define "conclave.exposure" -}}
{{- $service := .Values.service }}
{{- $spec := dict "type" $service.type }}
{{- if eq $service.type "LoadBalancer" }}
{{- with $service.loadBalancerSourceRanges }}
{{- $_ := set $spec "loadBalancerSourceRanges" . }}
{{- /* The ranges do not apply to node ports. */}}
{{- $_ := set $spec "allocateLoadBalancerNodePorts" false }}
{{- end }}
{{- if kindIs "bool" $service.allocateLoadBalancerNodePorts }}
{{- $_ := set $spec "allocateLoadBalancerNodePorts" $service.allocateLoadBalancerNodePorts }}
{{- end }}
{{- end }}

{{- if ne $service.type "ClusterIP" }}
{{- /* Without `Local`, callers arrive with a node's address, and no policy blocks a Pod's own node. */}}
{{- $reliesOnPolicy := and (include "conclave.hasDefaultPolicy" .) (not (include "conclave.canLookUp" .)) }}
{{- with default (and (or $spec.loadBalancerSourceRanges $reliesOnPolicy) "Local") $service.externalTrafficPolicy }}
{{- $_ := set $spec "externalTrafficPolicy" . }}
{{- end }}
{{- end }}
{{- toYaml $spec }}
{{- end }}

{{- /* Takes the spec of a Service, and lists its routes that admit every caller. */}}
{{- define "conclave.openRoutes" -}}
{{- $routes := list }}
{{- $isBalanced := eq (get . "type") "LoadBalancer" }}
{{- if and $isBalanced (not .loadBalancerSourceRanges) }}
{{- $routes = append $routes "a load balancer without source ranges" }}
{{- end }}
{{- if or (eq (get . "type") "NodePort") (and $isBalanced (dig "allocateLoadBalancerNodePorts" true .)) }}
{{- $routes = append $routes "a node port" }}
{{- end }}
{{- toYaml $routes }}
{{- end }}

{{- /* Refuses a Service that would offer all keys to anyone. A policy is not enough, because some network plugins ignore it. */}}
{{- define "conclave.checkExposure" -}}
{{- $routes := include "conclave.openRoutes" (include "conclave.exposure" . | fromYaml) | fromYamlArray }}
{{- if and $routes (not (include "conclave.needsCredentials" .)) }}
{{- fail (printf "%s needs credentials, or any caller could read and write all keys. Set auth.rootPassword or tls.requireClientCertificates, and no anonymous user. Or use a LoadBalancer without node ports, and list its callers in service.loadBalancerSourceRanges" (first $routes)) }}
{{- end }}
{{- end }}

{{- /* Takes the root context, the installed members and the new container. Its credentials count only once all members have them. */}}
{{- define "conclave.checkInstalledProtection" -}}
{{- $root := first . }}
{{- $name := include "conclave.name" $root }}
{{- $openPorts := list }}
{{- range index . 1 }}
{{- $openPorts = concat $openPorts (include "conclave.openPorts" . | fromYamlArray) }}
{{- end }}

{{- if $openPorts }}
{{- $installedRoutes := include "conclave.openRoutes" (dig "spec" dict (lookup "v1" "Service" $root.Release.Namespace $name)) | fromYamlArray }}
{{- range include "conclave.openRoutes" (include "conclave.exposure" $root | fromYaml) | fromYamlArray }}
{{- if not (has . $installedRoutes) }}
{{- fail (printf "members of %s still serve callers without credentials on their %s port, which %s would open to anyone. Require credentials first, and change the Service when all members have restarted" $name (first $openPorts) .) }}
{{- end }}
{{- end }}
{{- end }}

{{- $stayOpen := include "conclave.openPorts" (last .) | fromYamlArray }}
{{- $removesPolicy := and (not (include "conclave.hasPolicy" $root)) (include "conclave.hasInstalledPolicy" $root) }}
{{- range $openPorts }}
{{- if and $removesPolicy (not (has . $stayOpen)) (not (has "client" $stayOpen)) }}
{{- fail (printf "members of %s still serve callers without credentials on their %s port, so they need the network policy. Set networkPolicy.enabled=false in a later upgrade, when all members have restarted" $name .) }}
{{- end }}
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
{{- if or .Values.fromBitnami (and $isInstalled (not (include "conclave.hasInstalledPolicy" .))) }}
{{- fail (printf "%s would get a network policy that cuts off clients outside its namespace. List those in networkPolicy.clients and set networkPolicy.enabled=true, or set networkPolicy.enabled=false to admit every Pod. Without a password or client certificates, each can then read and write all keys" $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* When the cluster has a network policy, and the refusals that keep unlisted callers from its open ports. They match charts/conclave. */}}

{{- /* Returns the installed ConclaveCluster. `helm template` sees none. */}}
{{- define "conclave-cluster.installed" -}}
{{- if .Capabilities.APIVersions.Has "conclave.dev/v1alpha1/ConclaveCluster" }}
{{- lookup "conclave.dev/v1alpha1" "ConclaveCluster" .Release.Namespace (include "conclave-cluster.name" .) | toYaml }}
{{- end }}
{{- end }}

{{- /* Empty unless this release has a policy now. */}}
{{- define "conclave-cluster.hasInstalledPolicy" -}}
{{- if .Release.IsUpgrade }}
{{- $policy := lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace (include "conclave-cluster.name" .) }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $policy) .Release.Name }}true{{ end }}
{{- end }}
{{- end }}

{{- /* Empty unless the cluster gets a policy while networkPolicy.enabled is unset. */}}
{{- define "conclave-cluster.hasDefaultPolicy" -}}
{{- if not (kindIs "bool" .Values.networkPolicy.enabled) }}
{{- if or (eq .Values.tls.mode "Disabled") (include "conclave-cluster.hasInstalledPolicy" .) }}true{{ end }}
{{- end }}
{{- end }}

{{- /* Empty without a policy. */}}
{{- define "conclave-cluster.hasPolicy" -}}
{{- if or .Values.networkPolicy.enabled (include "conclave-cluster.hasDefaultPolicy" .) }}true{{ end }}
{{- end }}

{{- /*
Takes the values or a cluster's spec, and whether authentication is on. Lists the names of the client Service's ports that
serve every caller in full.
*/}}
{{- define "conclave-cluster.openPorts" -}}
{{- $spec := first . }}
{{- $hasAuth := last . }}
{{- $discovery := default dict $spec.discovery }}
{{- $zookeeper := default dict $spec.zookeeper }}
{{- $hasTls := ne (toString ($spec.tls).mode) "Disabled" }}
{{- $needsCertificate := and $hasTls (ne (toString ($spec.tls).clientCertificates) "Optional") }}
{{- $ports := ternary list (list "client") $hasTls }}

{{- if and $zookeeper.enabled (or $zookeeper.plaintext (not $needsCertificate)) }}
{{- $ownSettings := toJson (list ($spec.server).extraArgs ($spec.pod).env) }}
{{- $needsLogin := or $hasAuth (regexMatch `"--zookeeper-require-auth=[^"]|"CONCLAVE_ZOOKEEPER_REQUIRE_AUTH"` $ownSettings) }}
{{- if or (not $needsLogin) $zookeeper.allowAnonymous }}
{{- $ports = append $ports "zookeeper" }}
{{- end }}
{{- end }}

{{- if and (or $discovery.plaintext (not $needsCertificate)) (or (not $hasAuth) (eq (toString $discovery.anonymousUser) "root")) }}
{{- range list "consul" "xds" }}
{{- if get $discovery . }}
{{- $ports = append $ports . }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $ports }}
{{- end }}

{{- /* Takes the values or a cluster's spec, and lists the routes of its Service that admit every caller. */}}
{{- define "conclave-cluster.openRoutes" -}}
{{- $service := default dict .service }}
{{- if eq (get $service "type") "NodePort" }}[a node port]
{{- else if and (eq (get $service "type") "LoadBalancer") (not $service.loadBalancerSourceRanges) }}[a load balancer without source ranges, a node port]
{{- else }}[]
{{- end }}
{{- end }}

{{- /* Refuses a Service that would offer the data to anyone. A policy is not enough, because some network plugins ignore it. */}}
{{- define "conclave-cluster.checkExposure" -}}
{{- $routes := include "conclave-cluster.openRoutes" .Values | fromYamlArray }}
{{- $ports := include "conclave-cluster.openPorts" (list .Values false) | fromYamlArray }}
{{- $listCallers := "use a LoadBalancer, and list its callers in service.loadBalancerSourceRanges" }}
{{- if and $routes (has "client" $ports) }}
{{- fail (printf "%s needs TLS, or any caller could read and write all keys. Install with TLS, or %s" (first $routes) $listCallers) }}
{{- else if and $routes $ports (ne .Values.auth "Enabled") }}
{{- fail (printf "%s would open the %s port to anyone, because it asks for no certificate. Set auth=Enabled, or %s" (first $routes) (first $ports) $listCallers) }}
{{- end }}
{{- end }}

{{- /* Refuses to remove a protection that the installed members still need, and to cut their clients off unasked. */}}
{{- define "conclave-cluster.checkInstalledProtection" -}}
{{- $name := include "conclave-cluster.name" . }}
{{- with $installed := include "conclave-cluster.installed" . | fromYaml }}
{{- $mode := dig "tls" "mode" "Auto" $installed.spec }}
{{- if ne $mode $.Values.tls.mode }}
{{- fail (printf "%s has tls.mode=%s, which cannot change. If that mode does not fit the disks that it resumed, check that storage.whenDeleted is Retain, uninstall the release, and install it with the right mode. Otherwise restore a backup into a new cluster" $name $mode) }}
{{- end }}

{{- /* A Pod keeps the last working settings until a rollout has replaced it. */}}
{{- $working := dig "status" "workingTemplate" dict $installed }}
{{- $_ := set $working "tls" (dict "mode" $mode "clientCertificates" $working.clientCertificates) }}
{{- $openPorts := list }}
{{- range list $installed.spec $working }}
{{- $openPorts = concat $openPorts (include "conclave-cluster.openPorts" (list . (dig "status" "authEnabled" false $installed)) | fromYamlArray) }}
{{- end }}

{{- $installedRoutes := include "conclave-cluster.openRoutes" $installed.spec | fromYamlArray }}
{{- range include "conclave-cluster.openRoutes" $.Values | fromYamlArray }}
{{- if and $openPorts (not (has . $installedRoutes)) }}
{{- fail (printf "members of %s still serve callers without credentials on their %s port, which %s would open to anyone. Require credentials first, and change the Service when the cluster is ready" $name (first $openPorts) .) }}
{{- end }}
{{- end }}

{{- $hadPolicy := include "conclave-cluster.hasInstalledPolicy" $ }}
{{- $stayOpen := include "conclave-cluster.openPorts" (list $.Values (eq $.Values.auth "Enabled")) | fromYamlArray }}
{{- $removesPolicy := and $hadPolicy (not (include "conclave-cluster.hasPolicy" $)) }}
{{- range $openPorts }}
{{- if and $removesPolicy (not (has . $stayOpen)) (not (has "client" $stayOpen)) }}
{{- fail (printf "members of %s still serve callers without credentials on their %s port, so they need the network policy. Set networkPolicy.enabled=false in a later upgrade, when the cluster is ready" $name .) }}
{{- end }}
{{- end }}

{{- if and (include "conclave-cluster.hasDefaultPolicy" $) (not $hadPolicy) }}
{{- fail (printf "without TLS, %s would get a network policy that cuts off clients outside its namespace. List those in networkPolicy.clients and set networkPolicy.enabled=true, or set networkPolicy.enabled=false to let every Pod read and write all keys" $name) }}
{{- end }}
{{- end }}
{{- end }}

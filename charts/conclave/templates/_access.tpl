{{- /* Which callers a member serves without credentials. The installed members may differ from the values for a long time. */}}

{{- /* Takes a container and the name of a server flag. Empty unless an argument or a variable gives that flag a value. */}}
{{- define "conclave.setsFlag" -}}
{{- $flag := last . }}
{{- $isSet := false }}
{{- range (first .).env }}
{{- if eq .name (printf "CONCLAVE_%s" (upper $flag | replace "-" "_")) }}
{{- $isSet = or .value .valueFrom }}
{{- end }}
{{- end }}
{{- range (first .).args }}
{{- if regexMatch (printf "^--%s(=|$)" $flag) . }}
{{- $isSet = not (eq . (printf "--%s=" $flag)) }}
{{- end }}
{{- end }}
{{- if $isSet }}true{{ end }}
{{- end }}

{{- /* Empty unless the values name an anonymous user for the client port. */}}
{{- define "conclave.hasAnonymousUser" -}}
{{- $ownSettings := dict "args" .Values.server.extraArgs "env" .Values.pod.env }}
{{- if or .Values.auth.anonymousUser (include "conclave.setsFlag" (list $ownSettings "anonymous-user")) }}true{{ end }}
{{- end }}

{{- /* Empty if the values let the client port serve every caller. */}}
{{- define "conclave.needsCredentials" -}}
{{- $hasCredentials := or (include "conclave.passwordSource" .) .Values.tls.requireClientCertificates }}
{{- if and $hasCredentials (not (include "conclave.hasAnonymousUser" .)) }}true{{ end }}
{{- end }}

{{- /* Takes a member's container, and lists the names of the ports on which a caller without credentials can write. */}}
{{- define "conclave.openPorts" -}}
{{- $arguments := join " " .args }}
{{- $hasPassword := include "conclave.setsFlag" (list . "initial-root-password") }}
{{- $needsCertificate := has "--client-cert-auth" .args }}
{{- $ports := list }}

{{- if or (not (or $hasPassword $needsCertificate)) (include "conclave.setsFlag" (list . "anonymous-user")) }}
{{- $ports = append $ports "client" }}
{{- end }}

{{- if contains (printf "--listen-zookeeper-urls=%s" (ternary "zk:" "" $needsCertificate)) $arguments }}
{{- $needsLogin := or $hasPassword (include "conclave.setsFlag" (list . "zookeeper-require-auth")) }}
{{- if or (not $needsLogin) (include "conclave.setsFlag" (list . "zookeeper-allow-anonymous")) }}
{{- $ports = append $ports "zookeeper" }}
{{- end }}
{{- end }}

{{- if contains (printf "--listen-consul-urls=%s" (ternary "http:" "" $needsCertificate)) $arguments }}
{{- if or (not $hasPassword) (has "--registry-anonymous-user=root" .args) }}
{{- $ports = append $ports "consul" }}
{{- end }}
{{- end }}
{{- toYaml $ports }}
{{- end }}

{{- /* Lists the server's container in each installed Pod, and in the template from which Kubernetes would create one. */}}
{{- define "conclave.installedMembers" -}}
{{- $name := include "conclave.name" . }}
{{- $pods := list (dig "spec" "template" dict (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
{{- range until (int .Values.replicas) }}
{{- $pods = append $pods (lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name .)) }}
{{- end }}

{{- $members := list }}
{{- range $pods }}
{{- range dig "spec" "containers" list . }}
{{- if eq .name "conclave" }}
{{- $members = append $members (pick . "args" "env") }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $members }}
{{- end }}

{{- /* Takes the root context and the installed members. The anonymous user is for a release that is open already. */}}
{{- define "conclave.checkAnonymousUser" -}}
{{- $root := first . }}
{{- if include "conclave.hasAnonymousUser" $root }}
{{- $name := include "conclave.name" $root }}
{{- $hasBegun := false }}
{{- $isClosed := false }}
{{- $isOpenWithoutUser := false }}
{{- range last . }}
{{- if include "conclave.setsFlag" (list . "anonymous-user") }}
{{- $hasBegun = true }}
{{- else if has "client" (include "conclave.openPorts" . | fromYamlArray) }}
{{- $isOpenWithoutUser = true }}
{{- else }}
{{- $isClosed = true }}
{{- end }}
{{- end }}

{{- if and $isClosed (not $hasBegun) }}
{{- fail (printf "%s already needs credentials, and an anonymous user would serve callers without them. Remove auth.anonymousUser, or its flag or variable, and give those callers a user" $name) }}
{{- end }}
{{- /* The first member that starts with the password enables authentication for all. */}}
{{- if and $isOpenWithoutUser (include "conclave.passwordSource" $root) }}
{{- fail (printf "the password would cut clients off from the members of %s that have no anonymous user yet. Upgrade with only auth.anonymousUser, wait until all members have restarted, and then add the password" $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A member that gets an empty password starts without authentication. */}}
{{- define "conclave.checkPasswordSecret" -}}
{{- with .Values.auth.existingSecret }}
{{- $key := $.Values.auth.existingSecretPasswordKey }}
{{- if not (dig "data" $key "absent" (lookup "v1" "Secret" $.Release.Namespace .)) }}
{{- fail (printf "the key %s of the Secret %s is empty, so the members would ask for no password. Store the password there first" $key .) }}
{{- end }}
{{- end }}
{{- end }}

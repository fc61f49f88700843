{{- $login := .Values.login }}
{{- $ca := .Values.conclave.ca }}
{{- $installation := include "conclave-sync.installation" . }}
{{- if or (gt (len $installation) 63) (contains "." $installation) }}
{{- fail (printf "installation is needed, because its default %s has a dot or more than 63 characters: choose a name that no other sync of this Conclave cluster has" $installation) }}
{{- end }}
{{- if not .Values.conclave.endpoints }}
{{- fail "conclave.endpoints is needed: list the cluster's client URLs, such as {https://orders.shop.svc:2379}" }}
{{- end }}
{{- if gt (len (compact (list $login.tokenAudience $login.certificateSecret $login.user))) 1 }}
{{- fail "set only one of login.tokenAudience, login.certificateSecret and login.user" }}
{{- end }}
{{- if ne (empty $login.user) (empty $login.passwordSecret.name) }}
{{- fail "login.user and login.passwordSecret.name need each other" }}
{{- end }}
{{- if and $ca.configMap $ca.secret }}
{{- fail "set only one of conclave.ca.configMap and conclave.ca.secret" }}
{{- end }}
{{- range .Values.conclave.endpoints }}
{{- if and (hasPrefix "http://" .) (or $ca.configMap $ca.secret $login.certificateSecret) }}
{{- fail (printf "a CA or a certificate needs https:// endpoints, but conclave.endpoints has %s" .) }}
{{- end }}
{{- end }}
{{- if and .Values.watch.allNamespaces .Values.watch.namespaces }}
{{- fail "set only one of watch.namespaces and watch.allNamespaces" }}
{{- end }}
{{- if and .Values.metrics.prometheusRule.enabled (not .Values.metrics.serviceMonitor.enabled) }}
{{- fail "metrics.prometheusRule needs metrics.serviceMonitor: a sync that is not scraped would be reported as missing" }}
{{- end }}

{{- if include "conclave-cluster.hasPolicy" . }}
{{- $name := include "conclave-cluster.name" . }}
{{- $clients := default list .Values.networkPolicy.clients }}
{{- $dnsClients := default list .Values.networkPolicy.dnsClients }}
{{- if include "conclave-cluster.hasDefaultPolicy" . }}
{{- if eq (toString (.Values.service).type) "LoadBalancer" }}
{{- range .Values.service.loadBalancerSourceRanges }}
{{- $clients = append $clients (dict "ipBlock" (dict "cidr" .)) }}
{{- end }}
{{- end }}
{{- /* OpenShift runs CoreDNS outside kube-system. */}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- $dnsClients = append $dnsClients (dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" "openshift-dns"))) }}
{{- end }}
{{- end }}
# Restricts connections to the members.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-cluster.labels" . | nindent 4 }}
  # Argo CD would otherwise delete the policy before it applies the replacement, and even if that is refused.
  annotations: {argocd.argoproj.io/sync-options: PruneLast=true}
spec:
  podSelector: {matchLabels: {conclave.dev/cluster: {{ $name | quote }}}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: peer}]
      from: [{podSelector: {matchLabels: {conclave.dev/cluster: {{ $name | quote }}}}}]
    - ports: [{port: client}]
      from:
        # `conclavectl` in a member's Pod, and the Pod of `helm test`.
        - podSelector: {matchLabels: {app.kubernetes.io/name: conclave}}
        # Backup Pods.
        - podSelector: {matchLabels: {conclave.dev/client-of: {{ $name | quote }}}}
        # The operator, under any name.
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ .Values.networkPolicy.operatorNamespace | quote }}}}
          podSelector: {matchLabels: {conclave.dev/operator: "true"}}
        {{- with $clients }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- /* A rule without ports or peers would admit everything. */}}
    {{- $discovery := default dict .Values.discovery }}
    {{- range $port, $enabled := dict "consul" $discovery.consul "xds" $discovery.xds "zookeeper" (.Values.zookeeper).enabled }}
    {{- if and $enabled $clients }}
    - ports: [{port: {{ $port }}}]
      from: {{- toYaml $clients | nindent 8 }}
    {{- end }}
    {{- end }}
    {{- with and $discovery.dns (concat $clients $dnsClients) }}
    - ports: [{port: dns, protocol: UDP}, {port: dns-tcp}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    # Kubelets and Prometheus. This port serves no keys or values.
    - ports: [{port: metrics}]
{{- end }}

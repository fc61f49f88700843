{{- if .Values.networkPolicy.enabled }}
{{- $name := include "conclave-cluster.name" . }}
# Restricts connections to the members.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-cluster.labels" . | nindent 4 }}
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
        {{- with .Values.networkPolicy.clients }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- /* A rule without ports or peers would admit everything. */}}
    {{- $clients := default list .Values.networkPolicy.clients }}
    {{- $discovery := default dict .Values.discovery }}
    {{- range $port, $enabled := dict "consul" $discovery.consul "xds" $discovery.xds "zookeeper" (.Values.zookeeper).enabled }}
    {{- if and $enabled $clients }}
    - ports: [{port: {{ $port }}}]
      from: {{- toYaml $clients | nindent 8 }}
    {{- end }}
    {{- end }}
    {{- with and $discovery.dns (concat $clients (default list .Values.networkPolicy.dnsClients)) }}
    - ports: [{port: dns, protocol: UDP}, {port: dns-tcp}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    # Kubelets and Prometheus. This port serves no keys or values.
    - ports: [{port: metrics}]
{{- end }}

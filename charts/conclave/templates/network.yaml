{{- if include "conclave.hasPolicy" . }}
{{- $members := dict "matchLabels" (include "conclave.selector" . | fromYaml) }}
{{- $clients := default list (.Values.networkPolicy).clients }}
{{- $dnsClients := default list (.Values.networkPolicy).dnsClients }}
{{- if include "conclave.hasDefaultPolicy" . }}
{{- range (include "conclave.exposure" . | fromYaml).loadBalancerSourceRanges }}
{{- $clients = append $clients (dict "ipBlock" (dict "cidr" .)) }}
{{- end }}
{{- /* OpenShift runs CoreDNS outside kube-system. */}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- $dnsClients = append $dnsClients (dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" "openshift-dns"))) }}
{{- end }}
{{- end }}
{{- $ownPods := dict "matchLabels" (pick (include "conclave.labels" . | fromYaml) "app.kubernetes.io/name" "app.kubernetes.io/instance") }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
  # Argo CD would otherwise delete the policy before it applies the credentials that replace it.
  annotations: {argocd.argoproj.io/sync-options: PruneLast=true}
spec:
  podSelector: {{ toJson $members }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380}]
      from: [{podSelector: {{ toJson $members }}}]
    # Members, backups and `helm test` all run conclavectl.
    - ports: [{port: 2379}]
      from: {{ prepend $clients (dict "podSelector" $ownPods) | toJson }}
    {{- /* A rule without peers would admit everyone. */}}
    {{- if $clients }}
    {{- range (include "conclave.protocols" . | fromYaml).ports }}
    - ports: [{port: {{ . }}}]
      from: {{ toJson $clients }}
    {{- end }}
    {{- end }}
    {{- with and .Values.discovery.dns (concat $clients $dnsClients) }}
    - ports: [{port: 8600, protocol: UDP}, {port: 8600, protocol: TCP}]
      from: {{ toJson . }}
    {{- end }}
    # Kubelets and Prometheus. This port serves no keys or values.
    - ports: [{port: 2381}]
{{- end }}

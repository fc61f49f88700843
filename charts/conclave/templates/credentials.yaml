{{- with .Values.auth.rootPassword }}
apiVersion: v1
kind: Secret
metadata: {{- include "conclave.metadata" (list $ "-root" dict) | nindent 2 }}
data:
  password: {{ b64enc . | quote }}
{{- end }}
{{- with .Values.tls.issuerRef }}
{{- $name := include "conclave.name" $ }}
{{- $domain := include "conclave.domain" $ }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "conclave.metadata" (list $ "" dict) | nindent 2 }}
spec:
  secretName: {{ include "conclave.tlsSecret" $ }}
  issuerRef: {{ toJson . }}
  commonName: {{ quote $name }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - {{ quote $name }}
    - {{ $name }}.{{ $.Release.Namespace }}
    {{- range list (printf "%s.%s.svc" $name $.Release.Namespace) $domain (printf "*.%s" $domain) }}
    - {{ quote . }}
    - "{{ . }}.{{ $.Values.clusterDomain }}"
    {{- end }}
    - localhost
    {{- with $.Values.tls.extraDnsNames }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

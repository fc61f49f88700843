{{- $selector := include "conclave.selector" . | fromYaml }}
{{- $ports := (include "conclave.protocols" . | fromYaml).ports }}
{{- $exposure := include "conclave.exposure" . | fromYaml }}
{{- /* Kubernetes keeps the node ports that it has allocated, unless the manifest clears them. */}}
{{- $nodePort := ternary "" ", nodePort: null" (dig "allocateLoadBalancerNodePorts" true $exposure) }}
apiVersion: v1
kind: Service
metadata:
  {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- toYaml $exposure | nindent 2 }}
  selector: {{ toJson $selector }}
  ports:
    - {name: client, port: 2379{{ $nodePort }}}
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}{{ $nodePort }}}
    {{- end }}
    {{- if .Values.discovery.dns }}
    - {name: dns, port: 53, targetPort: 8600, protocol: UDP{{ $nodePort }}}
    - {name: dns-tcp, port: 53, targetPort: 8600, protocol: TCP{{ $nodePort }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "conclave.metadata" (list . "-headless" $selector) | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{ toJson $selector }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}

{{- /* The Pod template of the members. */}}
{{- define "conclave.memberTemplate" -}}
{{- $selector := include "conclave.selector" . | fromYaml }}
{{- $scheme := include "conclave.scheme" . }}
{{- $domain := include "conclave.domain" . }}
{{- $tls := include "conclave.tlsFiles" . | fromYaml }}
{{- $protocols := include "conclave.protocols" . | fromYaml }}
{{- $volumes := concat $tls.volumes $protocols.volumes }}
{{- $dataMount := dict "name" "data" "mountPath" "/var/lib/conclave" }}
{{- $mounts := concat $tls.mounts $protocols.mounts (list $dataMount) }}
{{- /* Istio's ambient mode carries all traffic on one port, so the policy could not keep clients from the peer port. */}}
{{- $meshLabels := ternary dict (dict "istio.io/dataplane-mode" "none") (empty (include "conclave.hasPolicy" .)) }}
{{- $pod := .Values.pod -}}
metadata:
  labels: {{- merge dict $selector (include "conclave.labels" . | fromYaml) $pod.labels $meshLabels | toYaml | nindent 4 }}
  {{- with $pod.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "conclave.podSettings" . | nindent 2 }}
  terminationGracePeriodSeconds: 60
  {{- include "conclave.placement" . | nindent 2 }}
  {{- if or .Values.restore.backup .Values.restore.snapshot }}
  {{- $place := include "conclave.place" (default .Values.backup.place .Values.restore.place) | fromYaml }}
  {{- $volumes = concat $volumes $place.volumes }}
  initContainers:
    - name: restore
      {{- include "conclave.containerSettings" . | nindent 6 }}
      command: [conclavectl, backup, restore, --once]
      args:
        - {{ default (printf "--snapshot=%s" .Values.restore.snapshot) .Values.restore.backup | quote }}
        - {{ printf "--from=%s" $place.url | quote }}
        {{- include "conclave.memberArgs" . | nindent 8 }}
        {{- with concat $place.args .Values.restore.extraArgs }}{{ toYaml . | nindent 8 }}{{ end }}
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      envFrom: {{ toJson $place.envFrom }}
      resources: {{ toJson $pod.resources }}
      volumeMounts: {{ append $place.mounts $dataMount | toJson }}
  {{- end }}
  containers:
    - name: conclave
      {{- include "conclave.containerSettings" . | nindent 6 }}
      command: [conclave, --bootstrap-or-join]
      args:
        {{- include "conclave.memberArgs" . | nindent 8 }}
        - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
        - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
        - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
        - --listen-metrics-urls=http://0.0.0.0:2381
        {{- with $protocols.args }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- $retention := include "conclave.text" .Values.server.autoCompaction }}
        - --auto-compaction-mode={{ ternary "revision" "periodic" (regexMatch "^[0-9]+$" $retention) }}
        - --auto-compaction-retention={{ $retention }}
        - --quota-backend-bytes={{ int64 .Values.server.quotaBytes }}
        {{- if eq $scheme "https" }}
        - --cert-file=/etc/conclave/tls/tls.crt
        - --key-file=/etc/conclave/tls/tls.key
        - --peer-cert-file=/etc/conclave/tls/tls.crt
        - --peer-key-file=/etc/conclave/tls/tls.key
        - --peer-trusted-ca-file=/etc/conclave/tls/ca.crt
        - --peer-client-cert-auth
        # This name distinguishes a member's certificate from a client's, and needs no reverse DNS.
        - --peer-cert-allowed-hostname={{ $domain }}
        - --peer-skip-client-san-verification
        {{- end }}
        {{- if .Values.tls.requireClientCertificates }}
        - --trusted-ca-file=/etc/conclave/tls/ca.crt
        - --client-cert-auth
        {{- end }}
        {{- with .Values.auth.anonymousUser }}
        - {{ printf "--anonymous-user=%s" . | quote }}
        {{- end }}
        {{- if .Values.auth.serviceAccountTokens }}
        {{- $issuer := include "conclave.issuer" . | fromYaml }}
        {{- $mounts = append $mounts $issuer.mount }}
        {{- $volumes = append $volumes $issuer.volume }}
        - {{ $issuer.flag }}
        {{- end }}
        {{- with .Values.server.extraArgs }}{{ toYaml . | nindent 8 }}{{ end }}
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- with include "conclave.passwordSource" . }}
        - {name: CONCLAVE_INITIAL_ROOT_PASSWORD, valueFrom: {{ . }}}
        {{- end }}
        {{- include "conclave.clientEnv" (list . (include "conclave.endpoints" .)) | nindent 8 }}
        {{- with $pod.env }}{{ toYaml . | nindent 8 }}{{ end }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
        {{- range $name, $port := $protocols.ports }}
        - {name: {{ $name }}, containerPort: {{ $port }}}
        {{- end }}
      # Start-up reads the log and may wait for other members, which a restart would not speed up.
      startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
      livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
      readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 3}
      # Keep serving until the Service has stopped routing here.
      lifecycle: {preStop: {sleep: {seconds: 5}}}
      resources: {{ toJson $pod.resources }}
      volumeMounts: {{ toJson $mounts }}
  {{- with $volumes }}
  volumes: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{- /* Returns the `flag`, `mount` and `volume` with which a member reads Kubernetes' signing keys from the API server. */}}
{{- define "conclave.issuer" -}}
{{- $audience := printf "%s.%s.svc" (include "conclave.name" .) .Release.Namespace }}
{{- $directory := "/etc/conclave/kubernetes" -}}
flag: --oidc-issuer=kubernetes=https://kubernetes.default.svc,audience={{ $audience }},ca={{ $directory }}/ca.crt,token={{ $directory }}/token
mount: {name: kubernetes, mountPath: {{ $directory }}, readOnly: true}
volume:
  name: kubernetes
  projected:
    sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt}
{{- end }}

{{- /* Spreads members as the operator does. operator/src/manifest/placement.rs explains why zones get no spread constraint. */}}
{{- define "conclave.placement" -}}
{{- $pod := .Values.pod }}
{{- $members := dict "matchLabels" (include "conclave.selector" . | fromYaml) }}
{{- $sameNode := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $members }}
{{- $sameZone := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $members }}
{{- $affinity := deepCopy (default dict $pod.affinity) }}
{{- $antiAffinity := default dict $affinity.podAntiAffinity }}
{{- $preferred := default list $antiAffinity.preferredDuringSchedulingIgnoredDuringExecution }}

{{- if not (hasKey $affinity "podAntiAffinity") }}
{{- if eq $pod.antiAffinity "hard" }}
{{- $_ := set $antiAffinity "requiredDuringSchedulingIgnoredDuringExecution" (list $sameNode) }}
{{- else }}
{{- $preferred = append $preferred (dict "weight" 50 "podAffinityTerm" $sameNode) }}
{{- end }}
{{- end }}

{{- $constraints := $pod.topologySpreadConstraints }}
{{- if not $constraints }}
{{- $constraints = list (merge (dict "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway") $sameNode) }}
{{- $preferred = append $preferred (dict "weight" 100 "podAffinityTerm" $sameZone) }}
{{- end }}

{{- with $preferred }}
{{- $_ := set $antiAffinity "preferredDuringSchedulingIgnoredDuringExecution" . }}
{{- end }}
{{- dict "affinity" (set $affinity "podAntiAffinity" $antiAffinity) "topologySpreadConstraints" $constraints | toYaml }}
{{- end }}

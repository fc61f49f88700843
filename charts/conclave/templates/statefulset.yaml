{{- include "conclave.checks" . }}
{{- $selector := include "conclave.selector" . | fromYaml }}
{{- $scheme := include "conclave.scheme" . }}
{{- $domain := include "conclave.domain" . }}
{{- $tls := include "conclave.tlsFiles" . | fromYaml }}
{{- $volumes := $tls.volumes }}
{{- $dataMount := dict "name" "data" "mountPath" "/var/lib/conclave" }}
{{- $pod := .Values.pod }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "conclave.metadata" (list . "" $selector) | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "conclave.name" . }}-headless
  # No member is ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: {matchLabels: {{ toJson $selector }}}
  template:
    metadata:
      labels: {{- merge dict $selector (include "conclave.labels" . | fromYaml) $pod.labels | toYaml | nindent 8 }}
      {{- with $pod.annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "conclave.podSettings" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      affinity:
        {{- with $pod.affinity }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if not (hasKey $pod.affinity "podAntiAffinity") }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) | toJson }}
        podAntiAffinity:
          {{- if eq $pod.antiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
          {{- end }}
        {{- end }}
      topologySpreadConstraints:
        {{- with $pod.topologySpreadConstraints }}{{ toYaml . | nindent 8 }}{{ else }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {{ toJson $selector }}}
        {{- end }}
      {{- if or .Values.restore.backup .Values.restore.snapshot }}
      {{- $place := include "conclave.place" (default .Values.backup.place .Values.restore.place) | fromYaml }}
      {{- $volumes = concat $volumes $place.volumes }}
      initContainers:
        - name: restore
          {{- include "conclave.containerSettings" . | nindent 10 }}
          command: [conclavectl, backup, restore, --once]
          args:
            - {{ default (printf "--snapshot=%s" .Values.restore.snapshot) .Values.restore.backup | quote }}
            - {{ printf "--from=%s" $place.url | quote }}
            {{- include "conclave.memberArgs" . | nindent 12 }}
            {{- with concat $place.args .Values.restore.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          envFrom: {{ toJson $place.envFrom }}
          resources: {{ toJson $pod.resources }}
          volumeMounts: {{ append $place.mounts $dataMount | toJson }}
      {{- end }}
      containers:
        - name: conclave
          {{- include "conclave.containerSettings" . | nindent 10 }}
          command: [conclave, --bootstrap-or-join]
          args:
            {{- include "conclave.memberArgs" . | nindent 12 }}
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if .Values.discovery.dns }}
            - --listen-dns=0.0.0.0:8600
            {{- end }}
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
            {{- with .Values.server.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- with include "conclave.passwordSource" . }}
            - {name: CONCLAVE_INITIAL_ROOT_PASSWORD, valueFrom: {{ . }}}
            {{- end }}
            {{- include "conclave.clientEnv" . | nindent 12 }}
            {{- with $pod.env }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Start-up reads the log and may wait for other members, which a restart would not speed up.
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 3}
          # Keep serving until the Service has stopped routing here.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources: {{ toJson $pod.resources }}
          volumeMounts: {{ append $tls.mounts $dataMount | toJson }}
      {{- with $volumes }}
      volumes: {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # This template is immutable, so the API server refuses a change even where Helm cannot look, as under Argo CD.
        annotations:
          conclave.dev/replicas: {{ quote .Values.replicas }}
          conclave.dev/scheme: {{ $scheme }}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}
        {{- with coalesce .Values.global.storageClass .Values.storage.storageClassName .Values.global.defaultStorageClass }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
{{- /* A budget for a single member would block every drain. */}}
{{- if gt (int .Values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "conclave.metadata" (list . "" dict) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ toJson $selector }}}
{{- end }}

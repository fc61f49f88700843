{{- $login := .Values.login }}
{{- $ca := .Values.conclave.ca }}
{{- /* The files of the login, and the flags that name them. */}}
{{- $sources := list }}
{{- $flags := list }}
{{- $caItems := list (dict "key" $ca.key "path" "ca.crt") }}
{{- if $ca.configMap }}
{{- $sources = append $sources (dict "configMap" (dict "name" $ca.configMap "items" $caItems)) }}
{{- else if or $ca.secret $login.certificateSecret }}
{{- $sources = append $sources (dict "secret" (dict "name" (or $ca.secret $login.certificateSecret) "items" $caItems)) }}
{{- end }}
{{- if $sources }}
{{- $flags = append $flags "--cacert=/run/conclave/ca.crt" }}
{{- end }}
{{- if $login.tokenAudience }}
{{- /* `helm upgrade --reuse-values` omits the defaults that the installed chart lacked. */}}
{{- $lifetime := int (default 86400 $login.tokenLifetimeSeconds) }}
{{- $sources = append $sources (dict "serviceAccountToken" (dict "path" "token" "audience" $login.tokenAudience "expirationSeconds" $lifetime)) }}
{{- $flags = append $flags "--token-file=/run/conclave/token" }}
{{- else if $login.certificateSecret }}
{{- $items := list (dict "key" "tls.crt" "path" "tls.crt") (dict "key" "tls.key" "path" "tls.key") }}
{{- $sources = append $sources (dict "secret" (dict "name" $login.certificateSecret "items" $items)) }}
{{- $flags = concat $flags (list "--cert=/run/conclave/tls.crt" "--key=/run/conclave/tls.key") }}
{{- else if $login.user }}
{{- $items := list (dict "key" $login.passwordSecret.key "path" "password") }}
{{- $sources = append $sources (dict "secret" (dict "name" $login.passwordSecret.name "items" $items)) }}
{{- $flags = concat $flags (list (printf "--user=%s" $login.user) "--password-file=/run/conclave/password") }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "conclave-sync.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-sync.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "conclave-sync.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "conclave-sync.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "conclave-sync.account" . | quote }}
      automountServiceAccountToken: true
      # Each Service in the namespace would add variables, which could be taken for settings.
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
      {{- if .Values.podSecurityContext }}
      {{- $context = mergeOverwrite $context .Values.podSecurityContext }}
      {{- else if not (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
      {{- $context = merge $context (dict "runAsUser" 65532 "runAsGroup" 65532) }}
      {{- end }}
      securityContext: {{- toYaml $context | nindent 8 }}
      containers:
        - name: sync
          image: {{ include "conclave-sync.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [conclave-operator]
          args:
            - sync
            - "--installation={{ include "conclave-sync.installation" . }}"
            - "--endpoints={{ join "," .Values.conclave.endpoints }}"
            {{- range $flags }}
            - {{ . | quote }}
            {{- end }}
            {{- range splitList " " (include "conclave-sync.namespaces" .) }}
            - {{ ternary "--all-namespaces" (printf "--namespace=%s" .) (empty .) }}
            {{- end }}
            - --export-ttl={{ int .Values.exportTtlSeconds }}s
            - "--listen=[::]:8080"
          env:
            - {name: CONCLAVE_LOG, value: {{ .Values.log.filter | quote }}}
            {{- if .Values.log.json }}
            - {name: CONCLAVE_LOG_JSON, value: "true"}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports: [{name: metrics, containerPort: 8080}]
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 10, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
      {{- with $sources }}
          volumeMounts: [{name: login, mountPath: /run/conclave, readOnly: true}]
      volumes: [{name: login, projected: {sources: {{ toJson . }}}}]
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "conclave-sync.selector" . | nindent 20 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}

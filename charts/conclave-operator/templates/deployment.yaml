apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "conclave-operator.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "conclave-operator.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        conclave.dev/operator: "true"
        {{- include "conclave-operator.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "conclave-operator.account" . | quote }}
      automountServiceAccountToken: true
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
        - name: operator
          image: {{ include "conclave-operator.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [conclave-operator]
          args: [run]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: CONCLAVE_LISTEN, value: "[::]:8080"}
            - {name: CONCLAVE_LOG, value: {{ .Values.log.filter | quote }}}
            {{- if .Values.log.json }}
            - {name: CONCLAVE_LOG_JSON, value: "true"}
            {{- end }}
            {{- if (.Values.delivery).enabled }}
            - {name: CONCLAVE_DELIVERY, value: "true"}
            {{- end }}
            {{- with .Values.namespace }}
            - {name: CONCLAVE_NAMESPACE, value: {{ . | quote }}}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports: [{name: metrics, containerPort: 8080}]
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}

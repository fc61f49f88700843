{{- include "conclave.checkValues" . }}
{{- $selector := include "conclave.selector" . | fromYaml }}
{{- $template := include "conclave.memberTemplate" . }}
{{- $container := first (fromYaml $template).spec.containers }}
{{- include "conclave.checkVariables" (list . $container) }}
{{- include "conclave.checkVolumes" . }}
{{- include "conclave.checkStorage" . }}
{{- include "conclave.checkInstalledVersion" . }}
{{- include "conclave.checkPasswordSecret" . }}
{{- $installedMembers := include "conclave.installedMembers" . | fromYamlArray }}
{{- include "conclave.checkAnonymousUser" (list . $installedMembers) }}
{{- include "conclave.checkInstalledProtection" (list . $installedMembers $container) }}
{{- include "conclave.checkNewPolicy" . }}
{{- include "conclave.checkQuorum" (list . (sha256sum $template)) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "conclave.metadata" (list . "" $selector) | nindent 2 }}
  annotations:
    conclave.dev/template: {{ sha256sum $template | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "conclave.name" . }}-headless
  # No member is ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: {matchLabels: {{ toJson $selector }}}
  template: {{- $template | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # This template is immutable, so the API server refuses a change even where Helm cannot look, as under Argo CD.
        annotations:
          conclave.dev/replicas: {{ quote .Values.replicas }}
          conclave.dev/scheme: {{ include "conclave.scheme" . }}
          {{- if .Values.fromBitnami }}
          conclave.dev/bitnami-cluster-domain: {{ quote .Values.clusterDomain }}
          {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}
        {{- with include "conclave.storageClass" . }}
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

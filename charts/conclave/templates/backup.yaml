{{- if .Values.backup.schedule }}
{{- $place := include "conclave.place" .Values.backup.place | fromYaml }}
{{- $tls := include "conclave.tlsFiles" . | fromYaml }}
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "conclave.metadata" (list . "-backup" dict) | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A Pod that cannot start would otherwise hold back all later backups.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {{- include "conclave.clientLabels" (list . (.Values.backup.pod).labels) | nindent 12 }}
          {{- with (.Values.backup.pod).annotations }}
          annotations: {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "conclave.podSettings" . | nindent 10 }}
          restartPolicy: Never
          # Old backups are pruned only after a new one has been stored and read back.
          initContainers:
            - name: create
              {{- include "conclave.containerSettings" . | nindent 14 }}
              command: [conclavectl, backup, create, --verify]
              args: {{ append $place.args (printf "--to=%s" $place.url) | toJson }}
              env: {{- include "conclave.clientEnv" (list . (include "conclave.endpoints" .)) | nindent 16 }}
              envFrom: {{ toJson $place.envFrom }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts: {{ concat $place.mounts $tls.mounts | default list | toJson }}
          containers:
            - name: prune
              {{- include "conclave.containerSettings" . | nindent 14 }}
              command: [conclavectl, backup, prune]
              args:
                - {{ printf "--from=%s" $place.url | quote }}
                - --keep-last={{ int .Values.backup.keep.last }}
                - --keep-days={{ int .Values.backup.keep.days }}
                {{- with $place.args }}{{ toYaml . | nindent 16 }}{{ end }}
              envFrom: {{ toJson $place.envFrom }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts: {{ toJson $place.mounts }}
          volumes: {{ concat $place.volumes $tls.volumes | default list | toJson }}
{{- end }}

{{- $tls := include "conclave.tlsFiles" . | fromYaml }}
{{- $test := default dict .Values.test }}
# `helm test` logs in through the client Service, takes a lock, and writes a key while it holds the lock.
apiVersion: v1
kind: Pod
metadata:
  {{- include "conclave.metadata" (list . "-test" (include "conclave.clientLabels" (list . $test.labels) | fromYaml)) | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with $test.annotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- include "conclave.podSettings" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "conclave.containerSettings" . | nindent 6 }}
      command: [conclavectl, lock, --wait=60s, conclave.dev/test-lock, --]
      args: [conclavectl, put, conclave.dev/test, written]
      env: {{- include "conclave.clientEnv" (list . (include "conclave.url" .)) | nindent 8 }}
      {{- /* A ResourceQuota that demands limits of the members demands them here too. */}}
      {{- $resources := dict "requests" (dict "cpu" "50m" "memory" "64Mi") "limits" (dig "resources" "limits" dict .Values.pod) }}
      resources: {{ default $resources $test.resources | toJson }}
      volumeMounts: {{ toJson $tls.mounts }}
  volumes: {{ toJson $tls.volumes }}

{{- $tls := include "conclave.tlsFiles" . | fromYaml }}
# `helm test` logs in through the client Service, takes a lock, and writes a key while it holds the lock.
apiVersion: v1
kind: Pod
metadata:
  {{- include "conclave.metadata" (list . "-test" dict) | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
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
      resources: {{ dict "requests" (dict "cpu" "50m" "memory" "64Mi") "limits" (dig "resources" "limits" dict .Values.pod) | toJson }}
      volumeMounts: {{ toJson $tls.mounts }}
  volumes: {{ toJson $tls.volumes }}

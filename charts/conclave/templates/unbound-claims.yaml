{{- /*
A failed install can leave claims that never got a volume, for example with a wrong storage class. A new StatefulSet
would wait for them for ever.

Helm deletes the object of a hook's name before it creates the hook, and deletes the hook afterwards. So a hook in the
place of each such claim removes it, and needs no Pod or role.
*/}}
{{- range include "conclave.unboundClaims" . | fromYamlArray }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ quote . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "conclave.labels" $ | nindent 4 }}
  annotations:
    # A parent chart can add this one in an upgrade.
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    # If Helm is interrupted, the next install removes this claim too.
    conclave.dev/replicas: {{ quote $.Values.replicas }}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ quote $.Values.storage.size }}}}
  # With a real class or with none, it could take somebody's volume.
  storageClassName: never-bound.conclave.dev
{{- end }}

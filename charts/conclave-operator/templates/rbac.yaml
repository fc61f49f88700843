{{- $name := include "conclave-operator.fullname" . }}
{{- $labels := include "conclave-operator.labels" . }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "conclave-operator.account" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- if .Values.rbac.create }}
{{- $one := .Values.namespace }}
{{- /* Releases that manage one namespace each may share a name, so their cluster-scoped objects also carry the namespace. */}}
{{- $unique := ternary (printf "%s:%s" .Release.Namespace $name) $name (ne $one "") }}
---
# The objects that make up a cluster.
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "Role" "ClusterRole" (ne $one "") }}
metadata:
  name: {{ $name | quote }}
  {{- with $one }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [conclave.dev], resources: [conclaveclusters], verbs: [get, list, watch, patch]}
  - {apiGroups: [conclave.dev], resources: [conclaveclusters/status], verbs: [update, patch]}
  - {apiGroups: [conclave.dev], resources: [conclaveoperations], verbs: [list, watch, delete]}
  - {apiGroups: [conclave.dev], resources: [conclaveoperations/status], verbs: [patch]}
  - {apiGroups: [conclave.dev], resources: [conclaveusers], verbs: [list, watch]}
  - {apiGroups: [conclave.dev], resources: [conclaveusers/status], verbs: [patch]}
  - {apiGroups: [conclave.dev], resources: [conclavebackups], verbs: [get, list, watch, create, delete]}
  - {apiGroups: [conclave.dev], resources: [conclavebackupschedules], verbs: [list, watch]}
  - {apiGroups: [conclave.dev], resources: [conclavebackups/status, conclavebackupschedules/status], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, watch, create, patch, delete]}
  # The operator reads the data of Secrets with a cluster's label only, but RBAC cannot express that.
  # OpenShift requires `delete` for changing an object's owners, as `storage.whenDeleted` does for the CA.
  - {apiGroups: [""], resources: [secrets], verbs: [list, watch, create, update, delete]}
  - {apiGroups: [""], resources: [services], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch, create, patch, delete]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}
  {{- if (.Values.delivery).enabled }}
  # Copies in the namespaces of applications, and the annotation with which a namespace agrees to them.
  - {apiGroups: [""], resources: [configmaps], verbs: [list, watch, create, update, delete]}
  {{- if not $one }}
  - {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
  {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "RoleBinding" "ClusterRoleBinding" (ne $one "") }}
metadata:
  name: {{ $name | quote }}
  {{- with $one }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ ternary "Role" "ClusterRole" (ne $one "") }}, name: {{ $name | quote }}}
subjects: [{kind: ServiceAccount, name: {{ include "conclave-operator.account" . | quote }}, namespace: {{ .Release.Namespace | quote }}}]
{{- if dig "nodes" true .Values.rbac }}
---
# Reading nodes shows their zones, and whether they exist and accept Pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "{{ $unique }}-nodes"
  labels: {{- $labels | nindent 4 }}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "{{ $unique }}-nodes"
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "{{ $unique }}-nodes"}
subjects: [{kind: ServiceAccount, name: {{ include "conclave-operator.account" . | quote }}, namespace: {{ .Release.Namespace | quote }}}]
{{- end }}
---
# Leader election.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "{{ $name }}-lease"
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
rules: [{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "{{ $name }}-lease"
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "{{ $name }}-lease"}
subjects: [{kind: ServiceAccount, name: {{ include "conclave-operator.account" . | quote }}, namespace: {{ .Release.Namespace | quote }}}]
{{- if .Values.rbac.aggregate }}
{{- range $who, $verbs := dict "view" (list "get" "list" "watch") "edit" (list "get" "list" "watch" "create" "update" "patch" "delete") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "{{ $unique }}-{{ $who }}"
  labels:
    {{- $labels | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $who }}: "true"
    {{- if eq $who "edit" }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    {{- end }}
rules:
  - apiGroups: [conclave.dev]
    resources: [conclaveclusters, conclaveclusters/scale, conclaveoperations, conclavebackups, conclavebackupschedules, conclaveusers]
    verbs: {{ toJson $verbs }}
{{- end }}
{{- end }}
{{- end }}

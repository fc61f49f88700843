# Lets the built-in role `admin` install the operator into its own namespace. Kubernetes lets users grant only the
# permissions that they have, and `admin` lacks these.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: conclave-installer
  labels: {rbac.authorization.k8s.io/aggregate-to-admin: "true"}
rules:
  - {apiGroups: [conclave.dev], resources: ["*"], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch]}

{{- if (.Values.joinPolicy).enabled }}
{{- $apiVersion := "" }}
{{- range list "v1alpha1" "v1beta1" "v1" }}
{{- if $.Capabilities.APIVersions.Has (printf "admissionregistration.k8s.io/%s/MutatingAdmissionPolicy" .) }}
{{- $apiVersion = printf "admissionregistration.k8s.io/%s" . }}
{{- end }}
{{- end }}
{{- if not $apiVersion }}
{{- fail "joinPolicy.enabled needs the MutatingAdmissionPolicy API, which this Kubernetes does not serve. Use Kubernetes 1.36 or later, or leave the value off and use docs/kubernetes/examples/web-without-policy.yaml. With `helm template`, add --api-versions=admissionregistration.k8s.io/v1/MutatingAdmissionPolicy" }}
{{- end }}
{{- /* Both objects are cluster-scoped, and releases in different namespaces may share a name. */}}
{{- $name := printf "%s-join.%s" (include "conclave-operator.fullname" .) .Release.Namespace }}
# Gives a Pod with the label `conclave.dev/join: CLUSTER.NAMESPACE` conclavectl and a login to that cluster.
# Each mutation adds only what the Pod lacks, so applying the policy again changes nothing.
# CEL needs `dyn` around values of different types in one list or map.
apiVersion: {{ $apiVersion }}
kind: MutatingAdmissionPolicy
metadata:
  name: {{ $name | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    objectSelector: {matchExpressions: [{key: conclave.dev/join, operator: Exists}]}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    # A mutating policy can refuse a Pod only by failing. The error for a missing key quotes that key.
    - name: label-is-valid
      expression: >-
        object.metadata.labels["conclave.dev/join"].matches("^[a-z0-9-]+[.][a-z0-9-]+$") ||
        {"": true}["the label conclave.dev/join must be CLUSTER.NAMESPACE, such as orders.shop"]
    {{- with .Values.namespace }}
    - name: cluster-is-managed-by-this-release
      expression: object.metadata.labels["conclave.dev/join"].endsWith(".{{ . }}")
    {{- end }}
  variables:
    - name: cluster
      expression: object.metadata.labels["conclave.dev/join"].split(".")[0]
    - name: host
      expression: object.metadata.labels["conclave.dev/join"] + ".svc"
    - name: volumes
      expression: >-
        [dyn({"name": dyn("conclave-tools"), "emptyDir": dyn({})}),
         dyn({"name": dyn("conclave-login"), "projected": dyn({"sources": [
           dyn({"configMap": {"name": variables.cluster + "-ca"}}),
           dyn({"serviceAccountToken": {"path": dyn("token"), "audience": dyn(variables.host), "expirationSeconds": dyn(600)}})]})})]
    - name: mounts
      expression: >-
        [{"name": "conclave-tools", "mountPath": "/conclave"}, {"name": "conclave-login", "mountPath": "/run/conclave"}]
    - name: env
      expression: >-
        [dyn({"name": dyn("POD_IP"), "valueFrom": dyn({"fieldRef": {"fieldPath": "status.podIP"}})}),
         dyn({"name": "CONCLAVECTL_ENDPOINTS", "value": "https://" + variables.host + ":2379"}),
         dyn({"name": "CONCLAVECTL_CACERT", "value": "/run/conclave/ca.crt"}),
         dyn({"name": "CONCLAVECTL_TOKEN_FILE", "value": "/run/conclave/token"})]
    # The token would conflict with these, or take their place.
    - name: otherLogins
      expression: >-
        ["CONCLAVECTL_USER", "CONCLAVECTL_CERT", "CONCLAVECTL_AUTH_JWT_TOKEN"]
    # With the first container's resources, the Pod keeps its QoS class and needs no more quota.
    - name: initContainer
      expression: >-
        {"name": dyn("conclave-tools"),
         "image": dyn({{ include "conclave-operator.image" . | quote }}),
         "imagePullPolicy": dyn({{ .Values.image.pullPolicy | quote }}),
         "command": dyn(["conclavectl", "copy-self", "/conclave"]),
         "resources": dyn(object.spec.containers[0].?resources.orValue({})),
         "volumeMounts": dyn([variables.mounts[0]]),
         "securityContext": dyn({
           "runAsNonRoot": dyn(object.spec.?securityContext.?runAsUser.orValue(-1) != 0),
           "allowPrivilegeEscalation": dyn(false),
           "readOnlyRootFilesystem": dyn(true),
           "capabilities": dyn({"drop": ["ALL"]}),
           "seccompProfile": dyn({"type": "RuntimeDefault"})})}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          [JSONPatch{op: "add", path: "/spec/volumes", value: object.spec.?volumes.orValue([]) +
            variables.volumes.filter(added, !object.spec.?volumes.orValue([]).exists(own, own.name == added.name))}]
    {{- range list "containers" "initContainers" }}
    # The added variables come first, so that the container's own can refer to them.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?{{ . }}.orValue([]).transformList(index, container, container.name != "conclave-tools",
            JSONPatch{op: "add", path: "/spec/{{ . }}/" + string(index) + "/env", value:
              variables.env.filter(added, !container.?env.orValue([]).exists(own,
                own.name == added.name || added.name == "CONCLAVECTL_TOKEN_FILE" && own.name in variables.otherLogins)) +
              container.?env.orValue([])})
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?{{ . }}.orValue([]).transformList(index, container, container.name != "conclave-tools",
            JSONPatch{op: "add", path: "/spec/{{ . }}/" + string(index) + "/volumeMounts", value:
              container.?volumeMounts.orValue([]) +
              variables.mounts.filter(added, !container.?volumeMounts.orValue([]).exists(own,
                own.mountPath in [added.mountPath, added.mountPath + "/"]))})
    {{- end }}
    # It runs first, so that the Pod's own init containers can use conclavectl.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?initContainers.orValue([]).exists(own, own.name == "conclave-tools") ? [] :
          [JSONPatch{op: "add", path: "/spec/initContainers", value: [variables.initContainer] + object.spec.?initContainers.orValue([])}]
---
apiVersion: {{ $apiVersion }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
{{- end }}

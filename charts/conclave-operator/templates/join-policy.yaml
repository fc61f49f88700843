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
# A patch's value must not contain a part of `object`, which Kubernetes 1.37 cannot convert to JSON. So the patches only insert.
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
         "resources": dyn({
           "limits": object.spec.containers[0].?resources.?limits.orValue({}).transformMap(name, amount, amount),
           "requests": object.spec.containers[0].?resources.?requests.orValue({}).transformMap(name, amount, amount)}),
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
          (has(object.spec.volumes) ? [] : [JSONPatch{op: "add", path: "/spec/volumes", value: []}]) +
          variables.volumes.filter(added, !object.spec.?volumes.orValue([]).exists(own, own.name == added.name))
            .map(added, JSONPatch{op: "add", path: "/spec/volumes/-", value: added})
    {{- range list "containers" "initContainers" }}
    {{- $containers := printf "object.spec.?%s.orValue([])" . }}
    {{- $path := printf `"/spec/%s/" + string(index)` . }}
    # Each variable is inserted at the front, so that the container's own can refer to it. The last one therefore goes first.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          {{ $containers }}.transformList(index, container, container.name != "conclave-tools" && !has(container.env),
            JSONPatch{op: "add", path: {{ $path }} + "/env", value: []})
          {{- range list 3 2 1 0 }} +
          {{- $added := printf "variables.env[%d]" . }}
          {{ $containers }}.transformList(index, container,
            container.name != "conclave-tools" && !container.?env.orValue([]).exists(own,
              own.name == {{ $added }}.name || {{ $added }}.name == "CONCLAVECTL_TOKEN_FILE" && own.name in variables.otherLogins),
            JSONPatch{op: "add", path: {{ $path }} + "/env/0", value: {{ $added }}})
          {{- end }}
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          {{ $containers }}.transformList(index, container, container.name != "conclave-tools" && !has(container.volumeMounts),
            JSONPatch{op: "add", path: {{ $path }} + "/volumeMounts", value: []})
          {{- range list 0 1 }} +
          {{- $added := printf "variables.mounts[%d]" . }}
          {{ $containers }}.transformList(index, container,
            container.name != "conclave-tools" && !container.?volumeMounts.orValue([]).exists(own,
              own.mountPath in [{{ $added }}.mountPath, {{ $added }}.mountPath + "/"]),
            JSONPatch{op: "add", path: {{ $path }} + "/volumeMounts/-", value: {{ $added }}})
          {{- end }}
    {{- end }}
    # It runs first, so that the Pod's own init containers can use conclavectl.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?initContainers.orValue([]).exists(own, own.name == "conclave-tools") ? [] :
          (has(object.spec.initContainers) ? [] : [JSONPatch{op: "add", path: "/spec/initContainers", value: []}]) +
          [JSONPatch{op: "add", path: "/spec/initContainers/0", value: variables.initContainer}]
---
apiVersion: {{ $apiVersion }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
{{- end }}

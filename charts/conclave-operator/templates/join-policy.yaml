{{- /* The parts that the policy adds, in CEL. They are not its `variables`, which a mutation cannot use in Kubernetes 1.33. */}}
{{- define "conclave-operator.join.volumes" -}}
[dyn({"name": dyn("conclave-tools"), "emptyDir": dyn({})}),
 dyn({"name": dyn("conclave-login"), "projected": dyn({"sources": [
   dyn({"configMap": {"name": object.metadata.labels["conclave.dev/join"].split(".")[0] + "-ca"}}),
   dyn({"serviceAccountToken": {
     "path": dyn("token"), "audience": dyn(object.metadata.labels["conclave.dev/join"] + ".svc"), "expirationSeconds": dyn(600)}})]})})]
{{- end }}

{{- /* One on each line. The host does not refer to POD_IP, which comes later in the list if the container has its own. */}}
{{- define "conclave-operator.join.env" -}}
{"name": dyn("POD_IP"), "valueFrom": dyn({"fieldRef": {"fieldPath": "status.podIP"}})}
{"name": dyn("POD_NAMESPACE"), "valueFrom": dyn({"fieldRef": {"fieldPath": "metadata.namespace"}})}
{"name": dyn("CONCLAVECTL_ADVERTISE_HOST"), "valueFrom": dyn({"fieldRef": {"fieldPath": "status.podIP"}})}
{"name": "CONCLAVECTL_ENDPOINTS", "value": "https://" + object.metadata.labels["conclave.dev/join"] + ".svc:2379"}
{"name": "CONCLAVECTL_CACERT", "value": "/run/conclave/ca.crt"}
{"name": "CONCLAVECTL_TOKEN_FILE", "value": "/run/conclave/token"}
{{- end }}

{{- /* With the first container's resources, the Pod keeps its QoS class and needs no more quota. */}}
{{- define "conclave-operator.join.initContainer" -}}
{"name": dyn("conclave-tools"),
 "image": dyn({{ include "conclave-operator.image" . | quote }}),
 "imagePullPolicy": dyn({{ .Values.image.pullPolicy | quote }}),
 "command": dyn(["conclavectl", "copy-self", "/conclave"]),
 "resources": dyn({
   "limits": object.spec.containers[0].?resources.?limits.orValue({}).transformMap(name, amount, amount),
   "requests": object.spec.containers[0].?resources.?requests.orValue({}).transformMap(name, amount, amount)}),
 "volumeMounts": dyn([{"name": "conclave-tools", "mountPath": "/conclave"}]),
 "securityContext": dyn({
   "runAsNonRoot": dyn(object.spec.?securityContext.?runAsUser.orValue(-1) != 0),
   "allowPrivilegeEscalation": dyn(false),
   "readOnlyRootFilesystem": dyn(true),
   "capabilities": dyn({"drop": ["ALL"]}),
   "seccompProfile": dyn({"type": "RuntimeDefault"})})}
{{- end }}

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
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          (has(object.spec.volumes) ? [] : [JSONPatch{op: "add", path: "/spec/volumes", value: []}]) +
          {{- include "conclave-operator.join.volumes" . | nindent 10 }}
            .filter(added, !object.spec.?volumes.orValue([]).exists(own, own.name == added.name))
            .map(added, JSONPatch{op: "add", path: "/spec/volumes/-", value: added})
    {{- $evictable := "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" }}
    {{- $listed := printf `object.metadata.?annotations[?"%s"].orValue("")` $evictable }}
    # The Cluster Autoscaler would otherwise keep the Pod's node for the sake of that emptyDir.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          "conclave-tools" in {{ $listed }}.split(",") ? [] :
          (has(object.metadata.annotations) ? [] : [JSONPatch{op: "add", path: "/metadata/annotations", value: {}}]) +
          [JSONPatch{op: "add", path: "/metadata/annotations/{{ replace "/" "~1" $evictable }}",
            value: {{ $listed }} == "" ? "conclave-tools" : {{ $listed }} + ",conclave-tools"}]
    {{- range list "containers" "initContainers" }}
    {{- $containers := printf "object.spec.?%s.orValue([])" . }}
    {{- $path := printf `"/spec/%s/" + string(index)` . }}
    # Each variable is inserted at the front, so that the container's own can refer to it. The last one therefore goes first.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          {{ $containers }}.transformList(index, container, container.name != "conclave-tools" && !has(container.env),
            JSONPatch{op: "add", path: {{ $path }} + "/env", value: []})
          {{- range $added := include "conclave-operator.join.env" $ | splitList "\n" | reverse }} +
          {{- $rivals := list (regexFind "[A-Z_]+" $added) }}
          {{- /* The token would conflict with another login, or take its place. */}}
          {{- if has "CONCLAVECTL_TOKEN_FILE" $rivals }}
          {{- $rivals = concat $rivals (list "CONCLAVECTL_USER" "CONCLAVECTL_CERT" "CONCLAVECTL_AUTH_JWT_TOKEN") }}
          {{- end }}
          {{ $containers }}.transformList(index, container,
            container.name != "conclave-tools" && !container.?env.orValue([]).exists(own, own.name in {{ toJson $rivals }}),
            JSONPatch{op: "add", path: {{ $path }} + "/env/0", value: {{ $added }}})
          {{- end }}
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          {{ $containers }}.transformList(index, container, container.name != "conclave-tools" && !has(container.volumeMounts),
            JSONPatch{op: "add", path: {{ $path }} + "/volumeMounts", value: []})
          {{- range $mountPath, $volume := dict "/conclave" "conclave-tools" "/run/conclave" "conclave-login" }} +
          {{ $containers }}.transformList(index, container,
            container.name != "conclave-tools" && !container.?volumeMounts.orValue([]).exists(own,
              own.mountPath in ["{{ $mountPath }}", "{{ $mountPath }}/"]),
            JSONPatch{op: "add", path: {{ $path }} + "/volumeMounts/-", value: {"name": "{{ $volume }}", "mountPath": "{{ $mountPath }}"} })
          {{- end }}
    {{- end }}
    # It runs first, so that the Pod's own init containers can use conclavectl.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?initContainers.orValue([]).exists(own, own.name == "conclave-tools") ? [] :
          (has(object.spec.initContainers) ? [] : [JSONPatch{op: "add", path: "/spec/initContainers", value: []}]) +
          [JSONPatch{op: "add", path: "/spec/initContainers/0", value:
            {{- include "conclave-operator.join.initContainer" . | nindent 12 }} }]
---
apiVersion: {{ $apiVersion }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels: {{- include "conclave-operator.labels" . | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
{{- end }}

{{- /* Compares the values with what is installed. `lookup` finds nothing under `helm template`, so Argo CD skips all of this. */}}

{{- /*
Lists the claims that an uninstalled release has left, and that have no volume and no source for one.

A claim that fits the values stays. Its class may just have been created, so it may be getting a volume right now, and
Helm cannot make a deletion conditional.
*/}}
{{- define "conclave.unboundClaims" -}}
{{- $name := include "conclave.name" . }}
{{- $unbound := list }}
{{- if not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- range until 7 }}
{{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
{{- $mayHaveData := or .spec.volumeName .spec.dataSource .spec.dataSourceRef .spec.selector }}
{{- if and (dig "annotations" "conclave.dev/replicas" "" .metadata) (not $mayHaveData) (not (include "conclave.claimFits" (list $ .))) }}
{{- $unbound = append $unbound .metadata.name }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $unbound }}
{{- end }}

{{- /* Takes the root context and one of the chart's claims. Empty unless the values would create the same claim. */}}
{{- define "conclave.claimFits" -}}
{{- $root := first . }}
{{- $spec := (last .).spec }}
{{- $annotations := (last .).metadata.annotations }}
{{- $class := ternary (default "-" $spec.storageClassName) "" (hasKey $spec "storageClassName") }}
{{- $domain := ternary $root.Values.clusterDomain "" (not (empty $root.Values.fromBitnami)) }}
{{- if and
  (eq $class (include "conclave.storageClass" $root))
  (eq $spec.resources.requests.storage (toString $root.Values.storage.size))
  (eq (int (get $annotations "conclave.dev/replicas")) (int $root.Values.replicas))
  (eq (get $annotations "conclave.dev/scheme") (include "conclave.scheme" $root))
  (eq (get $annotations "conclave.dev/bitnami-cluster-domain") $domain) }}true{{ end }}
{{- end }}

{{- /* The members store each other's URLs. Claims outlive the StatefulSet, so they are checked too. */}}
{{- define "conclave.checkVolumes" -}}
{{- $name := include "conclave.name" . }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $installed (not (dig "spec" "selector" "matchLabels" "conclave.dev/member-of" "" $installed)) }}
{{- fail (printf "the StatefulSet %s belongs to another chart. To replace Bitnami's etcd, follow docs/kubernetes/from-bitnami.md. For ZooKeeper or Consul, set another fullnameOverride and import the data" $name) }}
{{- end }}

{{- $ownClaims := dig "spec" "volumeClaimTemplates" list $installed }}
{{- $etcdClaims := list }}
{{- $discarded := include "conclave.unboundClaims" . | fromYamlArray }}
{{- range until 7 }}
{{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
{{- $labels := default dict .metadata.labels }}
{{- $application := cat (get $labels "app.kubernetes.io/name") (get $labels "app.kubernetes.io/component") }}
{{- if dig "annotations" "conclave.dev/replicas" "" .metadata }}
{{- if not (has .metadata.name $discarded) }}
{{- $ownClaims = append $ownClaims . }}
{{- end }}
{{- else if or $.Values.fromBitnami (contains "etcd" $application) }}
{{- $etcdClaims = append $etcdClaims .metadata.name }}
{{- else if and (not $installed) (regexMatch "zookeeper|consul" $application) }}
{{- fail (printf "the claim %s comes from a chart for ZooKeeper or Consul, whose files members cannot read. Set another fullnameOverride, and import the data as docs/kubernetes/protocols-without-operator.md describes" .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Helm cannot see whether a volume has served a client. */}}
{{- $ifUnused := "" }}
{{- if not (or $installed .Values.fromBitnami) }}
{{- $ifUnused = printf ". If no member ever became ready, discard the volumes with `kubectl delete pvc --namespace %s --selector conclave.dev/member-of=%s`" .Release.Namespace $name }}
{{- end }}
{{- range $ownClaims }}
{{- $size := get .metadata.annotations "conclave.dev/replicas" }}
{{- if ne (int $size) (int $.Values.replicas) }}
{{- fail (printf "%s has the volumes of %s members, and this chart cannot change replicas. To scale, restore a backup into a cluster of the operator (the charts conclave-operator and conclave-cluster)%s" $name $size $ifUnused) }}
{{- end }}
{{- $scheme := get .metadata.annotations "conclave.dev/scheme" }}
{{- if ne $scheme (include "conclave.scheme" $) }}
{{- fail (printf "the members of %s use %s. To turn TLS on or off, restore a backup onto new volumes%s" $name $scheme $ifUnused) }}
{{- end }}
{{- $domain := get .metadata.annotations "conclave.dev/bitnami-cluster-domain" }}
{{- if and $domain (not (and $.Values.fromBitnami (eq $domain $.Values.clusterDomain))) }}
{{- fail (printf "the members of %s have Bitnami's peer URLs, so keep fromBitnami=true and clusterDomain=%s" $name $domain) }}
{{- end }}
{{- if and $.Values.fromBitnami (not $domain) }}
{{- fail (printf "%s was installed without fromBitnami, which would change its peer URLs. If its volumes do come from Bitnami, see docs/internals/old-data.md" $name) }}
{{- end }}
{{- end }}

{{- /* Every namespace has this ConfigMap, so it shows whether missing claims are really missing. */}}
{{- if and (not $ownClaims) (or $etcdClaims (and .Values.fromBitnami (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt"))) }}
{{- include "conclave.checkMove" (list . $etcdClaims) }}
{{- end }}
{{- end }}

{{- /* Takes a quantity. Kubernetes may store it with another unit than the values have. */}}
{{- define "conclave.bytes" -}}
{{- $units := dict "m" 0.001 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 }}
{{- mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[A-Za-z]*$" .)) | int64 }}
{{- end }}

{{- /* The API server refuses these changes too, but names neither the value nor a way out. */}}
{{- define "conclave.checkStorage" -}}
{{- $name := include "conclave.name" . }}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $size := .spec.resources.requests.storage }}
{{- if ne (include "conclave.bytes" $size) (include "conclave.bytes" $.Values.storage.size) }}
{{- fail (printf "storage.size must stay %s, because Kubernetes cannot change it in a StatefulSet. To grow the volumes, raise spec.resources.requests.storage in each of the claims data-%s-N" $size $name) }}
{{- end }}
{{- $class := ternary (default "-" .spec.storageClassName) "" (hasKey .spec "storageClassName") }}
{{- if ne $class (include "conclave.storageClass" $) }}
{{- fail (printf "the storage class must stay %q, because Kubernetes cannot change it in a StatefulSet. If the claims are still pending, uninstall the release and install it again. Otherwise restore a backup onto new volumes" $class) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Takes the root context and the names of etcd's claims. With a wrong name or size, members would start empty. */}}
{{- define "conclave.checkMove" -}}
{{- $values := (first .).Values }}
{{- $name := include "conclave.name" (first .) }}
{{- $found := join " " (last .) }}
{{- $expected := list }}
{{- range until (int $values.replicas) }}
{{- $expected = append $expected (printf "data-%s-%d" $name .) }}
{{- end }}

{{- if or $values.restore.backup $values.restore.snapshot }}
{{- if $found }}
{{- fail (printf "a restore needs new volumes, but etcd's claims still exist. Set another fullnameOverride, or discard their data with `kubectl delete pvc %s`" $found) }}
{{- end }}
{{- else if not $values.fromBitnami }}
{{- fail (printf "the claims %s come from an etcd chart. To convert their data, take a backup and set fromBitnami=true, as docs/kubernetes/from-bitnami.md describes. Otherwise set another fullnameOverride" $found) }}
{{- else if ne $found (join " " $expected) }}
{{- fail (printf "fromBitnami needs exactly the claims %s, but found %s. Set fullnameOverride to the name of etcd's StatefulSet, and replicas to its size. Delete any claim that is left from scaling down" (join " " $expected) (default "none" $found)) }}
{{- end }}
{{- end }}

{{- /* A rolling restart would stop at its first member, which cannot talk to the others. */}}
{{- define "conclave.checkInstalledVersion" -}}
{{- $name := include "conclave.name" . }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- range dig "spec" "template" "spec" "containers" list $installed }}
{{- if and (eq .name "conclave") (include "conclave.isTooOld" .image) $installed.spec.replicas }}
{{- fail (printf "the members run %s, which is too old for a rolling upgrade. Take a backup, stop them with `kubectl scale statefulset %s --replicas=0`, and upgrade again. Helm 4 then needs --force-conflicts" .image $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /*
Takes the root context and the hash of the new Pod template.

A StatefulSet replaces its Pods from the highest ordinal down, and waits until each is ready. It ignores the disruption
budget and the lower ordinals. So when it first stops a ready member, only the unready ones below that member are missing.
*/}}
{{- define "conclave.checkQuorum" -}}
{{- $root := first . }}
{{- $name := include "conclave.name" $root }}
{{- $installed := lookup "apps/v1" "StatefulSet" $root.Release.Namespace $name }}
{{- $restartsMembers := and $installed (ne (last .) (dig "metadata" "annotations" "conclave.dev/template" "" $installed)) }}
{{- if and $restartsMembers (not $root.Values.allowDowntime) }}
{{- $unready := list }}
{{- $missing := list }}
{{- range until (int $root.Values.replicas) }}
{{- $member := printf "%s-%d" $name . }}
{{- if include "conclave.isReady" (lookup "v1" "Pod" $root.Release.Namespace $member) }}
{{- $missing = $unready }}
{{- else }}
{{- $unready = append $unready $member }}
{{- end }}
{{- end }}

{{- $tolerated := div (int $root.Values.replicas) 2 }}
{{- $hasQuorum := le (len $unready) $tolerated }}
{{- if and $hasQuorum $missing (eq (len $missing) $tolerated) }}
{{- fail (printf "this upgrade restarts the members, which would end the quorum while these are not ready: %s. Bring them back first. If only this upgrade can repair them, set allowDowntime=true for it" (join ", " $missing)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Takes a Pod. Empty if it is absent, terminating or not ready. */}}
{{- define "conclave.isReady" -}}
{{- range dig "status" "conditions" list . }}
{{- if and (eq .type "Ready") (eq .status "True") (not $.metadata.deletionTimestamp) }}true{{ end }}
{{- end }}
{{- end }}

{{- /* Takes the root context and a secretKeyRef, and returns its value in base64. Empty if that does not exist. */}}
{{- define "conclave.secretValue" -}}
{{- dig "data" (last .).key "" (lookup "v1" "Secret" (first .).Release.Namespace (last .).name) }}
{{- end }}

{{- /* Returns `changed` or `removed` if the values do that to the password of the installed members. */}}
{{- define "conclave.passwordChange" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "conclave.name" .) }}
{{- $old := "" }}
{{- range dig "spec" "template" "spec" "containers" list $installed }}
{{- range .env }}
{{- if and (eq .name "CONCLAVECTL_PASSWORD") (.valueFrom).secretKeyRef }}
{{- $old = include "conclave.secretValue" (list $ .valueFrom.secretKeyRef) }}
{{- end }}
{{- end }}
{{- end }}

{{- $source := include "conclave.passwordSource" . | fromYaml }}
{{- $new := default "" .Values.auth.rootPassword | b64enc }}
{{- if .Values.auth.existingSecret }}
{{- $new = include "conclave.secretValue" (list . $source.secretKeyRef) }}
{{- end }}
{{- if and $old (ne $old $new) }}{{ ternary "removed" "changed" (empty $source) }}{{ end }}
{{- end }}

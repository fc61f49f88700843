{{- /* The protocols besides etcd's. A value that is not set adds no flag, so that an upgrade restarts no member for it. */}}

{{- /* Returns the members' `args`, `mounts` and `volumes`, and the `ports` of ZooKeeper and Consul by name. */}}
{{- define "conclave.protocols" -}}
{{- /* `--reuse-values` leaves out the defaults that the installed chart did not have. */}}
{{- $zookeeper := default dict .Values.zookeeper }}
{{- $discovery := .Values.discovery }}
{{- $hasTls := include "conclave.tlsSecret" . }}
{{- $args := list }}
{{- $mounts := list }}
{{- $volumes := list }}
{{- $ports := dict }}

{{- if $discovery.dns }}
{{- $args = append $args "--listen-dns=0.0.0.0:8600" }}
{{- end }}
{{- if $discovery.consul }}
{{- $_ := set $ports "consul" 8500 }}
{{- $scheme := ternary "http" "https" (or (not $hasTls) (not (empty $discovery.plaintext))) }}
{{- $args = append $args (printf "--listen-consul-urls=%s://0.0.0.0:8500" $scheme) }}
{{- end }}
{{- with $discovery.anonymousUser }}
{{- $args = append $args (printf "--registry-anonymous-user=%s" .) }}
{{- end }}
{{- with $discovery.healthCheckTargets }}
{{- $args = append $args (printf "--health-checks-targets=%s" (join "," .)) }}
{{- end }}

{{- if $zookeeper.enabled }}
{{- $_ := set $ports "zookeeper" 2181 }}
{{- $scheme := ternary "zk" "zks" (or (not $hasTls) (not (empty $zookeeper.plaintext))) }}
{{- $args = append $args (printf "--listen-zookeeper-urls=%s://0.0.0.0:2181" $scheme) }}
{{- if $zookeeper.allowAnonymous }}
{{- $args = append $args "--zookeeper-allow-anonymous=true" }}
{{- end }}
{{- with $zookeeper.saslUsersSecret }}
{{- /* Without a root password, the server asks for a login only if it is told to. */}}
{{- $byCertificate := and $.Values.tls.requireClientCertificates (not $zookeeper.plaintext) }}
{{- $byOwnFlag := regexMatch "(?i)zookeeper.(allow.anonymous|require.auth)" (toJson (list $.Values.server.extraArgs $.Values.pod.env)) }}
{{- if not (or (include "conclave.passwordSource" $) $zookeeper.allowAnonymous $byCertificate $byOwnFlag) }}
{{- $args = append $args "--zookeeper-require-auth=sasl,digest" }}
{{- end }}
{{- $args = append $args (printf "--zookeeper-sasl-users-file=/etc/conclave/zookeeper/%s" .key) }}
{{- $mounts = list (dict "name" "zookeeper-users" "mountPath" "/etc/conclave/zookeeper" "readOnly" true) }}
{{- $volumes = list (dict "name" "zookeeper-users" "secret" (dict "secretName" .name)) }}
{{- end }}
{{- end }}
{{- dict "args" $args "mounts" $mounts "volumes" $volumes "ports" $ports | toYaml }}
{{- end }}

{{- /* ZooKeeper's connect string, with all members. A parent chart can call this with .Subcharts.conclave. */}}
{{- define "conclave.zookeeperConnect" -}}
{{- if not (.Values.zookeeper).enabled }}
{{- fail (printf "conclave.zookeeperConnect needs zookeeper.enabled in the values of %s" .Chart.Name) }}
{{- end }}
{{- range $ordinal := until (int .Values.replicas) }}
{{- if $ordinal }},{{ end }}
{{- include "conclave.name" $ }}-{{ $ordinal }}.{{ include "conclave.domain" $ }}:2181
{{- end }}
{{- end }}

{{- /* Refuses a ZooKeeper port that would reject every client. A note would not do, because Helm hides a subchart's notes. */}}
{{- define "conclave.checkZooKeeper" -}}
{{- $zookeeper := default dict .Values.zookeeper }}
{{- $byCertificate := and .Values.tls.requireClientCertificates (not $zookeeper.plaintext) }}
{{- $ownSettings := toJson (list .Values.server.extraArgs .Values.pod.env) }}
{{- $byOwnFlag := regexMatch "(?i)zookeeper.(allow.anonymous|sasl.users|super.digest|trusted.ca)" $ownSettings }}
{{- $hasLogin := or $zookeeper.saslUsersSecret $zookeeper.allowAnonymous $byCertificate $byOwnFlag }}
{{- if and $zookeeper.enabled (include "conclave.passwordSource" .) (not $hasLogin) }}
{{- fail "no ZooKeeper client could log in, because root's password does not work on that port. Set zookeeper.saslUsersSecret or zookeeper.allowAnonymous, or require client certificates without zookeeper.plaintext" }}
{{- end }}
{{- end }}

{{- /* Refuses ZooKeeper logins that the client port would bypass. The members would not start. */}}
{{- define "conclave.checkZooKeeperLogins" -}}
{{- if and (.Values.zookeeper).enabled (not (include "conclave.needsCredentials" .)) }}
{{- $arguments := concat (include "conclave.protocols" . | fromYaml).args (default list .Values.server.extraArgs) }}
{{- $needsLogin := regexMatch `"--?zookeeper-require-auth(=[^"]|")` (toJson $arguments) }}
{{- range .Values.pod.env }}
{{- $needsLogin = or $needsLogin (and (eq .name "CONCLAVE_ZOOKEEPER_REQUIRE_AUTH") (or .value .valueFrom)) }}
{{- end }}
{{- if $needsLogin }}
{{- fail "ZooKeeper's clients must log in, but any client of port 2379 could read all znodes. Set auth.rootPassword or tls.requireClientCertificates, and no anonymous user. Or make logins optional with zookeeper.allowAnonymous" }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Refuses a plaintext port that would bypass the only protection, client certificates, unless the values say so. */}}
{{- define "conclave.checkPlaintext" -}}
{{- if and .Values.tls.requireClientCertificates (not (include "conclave.passwordSource" .)) }}
{{- $zookeeper := default dict .Values.zookeeper }}
{{- $discovery := .Values.discovery }}
{{- $byOwnFlag := regexMatch "(?i)zookeeper.(allow.anonymous|require.auth)" (toJson (list .Values.server.extraArgs .Values.pod.env)) }}
{{- if and $zookeeper.enabled $zookeeper.plaintext (not (or $zookeeper.saslUsersSecret $zookeeper.allowAnonymous $byOwnFlag)) }}
{{- fail "zookeeper.plaintext would admit anyone, despite tls.requireClientCertificates. Set zookeeper.saslUsersSecret, or accept that with zookeeper.allowAnonymous" }}
{{- end }}
{{- if and $discovery.consul $discovery.plaintext (not $discovery.anonymousUser) }}
{{- fail "discovery.plaintext would admit anyone, despite tls.requireClientCertificates. Set a root password, or accept that by naming a discovery.anonymousUser" }}
{{- end }}
{{- end }}
{{- end }}

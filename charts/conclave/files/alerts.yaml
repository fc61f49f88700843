# `templates/monitoring.yaml` fills in the names of the release and links each alert to docs/kubernetes/runbooks.md.
# Edit this file in charts/conclave-cluster, whose `ci/alerts-test.yaml` tests when the alerts fire. A chart can read only
# its own files, so `make generate` copies it to charts/conclave.
rules:
  - alert: ConclaveNoLeader
    expr: |
      max by (namespace, cluster) (etcd_server_has_leader{namespace="$namespace", cluster="$cluster"}) == 0
      or absent(etcd_server_has_leader{namespace="$namespace", cluster="$cluster"})
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: $namespace/$cluster has no leader and accepts no writes
      description: No member reports a leader, or no member can be scraped.
  # Critical only if the next failure loses the quorum. Learners and read replicas do not count.
  - alert: ConclaveQuorumAtRisk
    expr: |
      $replicas - count by (namespace, cluster)
        (etcd_server_has_leader{namespace="$namespace", cluster="$cluster"} == 1 unless etcd_server_is_learner == 1)
      >= ($replicas - 1) / 2 > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: $namespace/$cluster loses its quorum if one more member fails
      description: 'Missing members: {{ $value }} of $replicas.'
  - alert: ConclaveMemberMissing
    expr: |
      $replicas - count by (namespace, cluster)
        (etcd_server_has_leader{namespace="$namespace", cluster="$cluster"} == 1 unless etcd_server_is_learner == 1)
      < ($replicas - 1) / 2 > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster is missing a member
      description: 'Missing members: {{ $value }} of $replicas. They have not been replaced.'
  - alert: ConclaveLeaderChanges
    expr: |
      max by (namespace, cluster)
        (increase(etcd_server_leader_changes_seen_total{namespace="$namespace", cluster="$cluster"}[15m])) >= 4
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster changes its leader frequently
      description: '{{ $value | printf "%.0f" }} leader changes in 15 minutes. Each one delays writes.'
  - alert: ConclaveSlowDisk
    expr: |
      histogram_quantile(0.99, sum by (namespace, cluster, pod, le)
        (rate(etcd_disk_wal_fsync_duration_seconds_bucket{namespace="$namespace", cluster="$cluster"}[5m]))) > 0.5
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The disk of $namespace/{{ $labels.pod }} is slow
      description: The slowest 1% of log syncs take {{ $value | humanizeDuration }} or more.
  - alert: ConclaveProposalsFail
    expr: |
      sum by (namespace, cluster)
        (rate(etcd_server_proposals_failed_total{namespace="$namespace", cluster="$cluster"}[15m])) > 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster has failing writes
      description: '{{ $value | printf "%.1f" }} proposals fail per second.'
  - alert: ConclaveSessionsNearLimit
    expr: |
      max by (namespace, cluster)
        (avg_over_time(conclave_session_load_ratio{namespace="$namespace", cluster="$cluster"}[5m])) > 0.7
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster is near its capacity for sessions
      description: 'Renewals take {{ $value | humanizePercentage }} of the delay at which a member refuses new sessions.'
  - alert: ConclaveQuotaNearlyUsed
    expr: |
      etcd_mvcc_db_total_size_in_bytes{namespace="$namespace", cluster="$cluster"}
      / (etcd_server_quota_backend_bytes > 0) > 0.8
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The quota of $namespace/{{ $labels.pod }} is nearly used up
      description: '{{ $value | humanizePercentage }} of the quota is used. At the quota, writes are rejected.'
  - alert: ConclaveDiskNearlyFull
    expr: |
      conclave_disk_free_bytes{namespace="$namespace", cluster="$cluster"} / conclave_disk_total_bytes < 0.2
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The disk of $namespace/{{ $labels.pod }} is nearly full
      description: '{{ $value | humanizePercentage }} of the disk is free. Below 12.5%, writes may be rejected.'
  - alert: ConclaveWritesRefused
    expr: |
      max by (namespace, cluster)
        (etcd_debugging_server_alarms{namespace="$namespace", cluster="$cluster", alarm_type="NOSPACE"}) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: $namespace/$cluster is out of space and rejects writes
      description: A member has used up its quota or its disk, and raised the alarm NOSPACE.
  - alert: ConclaveMemberCorrupt
    expr: |
      max by (namespace, cluster, server_id)
        (etcd_debugging_server_alarms{namespace="$namespace", cluster="$cluster", alarm_type="CORRUPT"}) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: A member of $namespace/$cluster has inconsistent data
      description: The member ID is {{ $labels.server_id }}. Reads from it may return wrong results.
  - alert: ConclaveMemberDamaged
    expr: |
      max by (namespace, cluster, pod) (conclave_data_damaged{namespace="$namespace", cluster="$cluster"}) == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: A file of $namespace/{{ $labels.pod }} is damaged
      description: The member has not repaired it.
  - alert: ConclaveCertificateEnds
    expr: |
      min by (namespace, cluster, pod, door)
        (conclave_tls_certificate_not_after_seconds{namespace="$namespace", cluster="$cluster"}) - time() < 7 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: A certificate of $namespace/{{ $labels.pod }} expires soon
      description: The certificate for {{ $labels.door }} expires in {{ $value | humanizeDuration }}, and was not renewed.
  # Members refresh every five minutes. The timestamp is 0 on a member that has not succeeded since its start.
  - alert: ConclaveTokenKeysStale
    expr: |
      time() - min by (namespace, cluster, pod, source)
        (conclave_oidc_last_refresh_timestamp_seconds{namespace="$namespace", cluster="$cluster"}) > 900
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: The token keys of $namespace/{{ $labels.pod }} are missing or stale
      description: The member cannot read {{ $labels.source }}, and refuses the tokens of keys that it lacks.
  - alert: ConclaveTokenKeysIgnored
    expr: |
      max by (namespace, cluster, source) (conclave_oidc_ignored_keys{namespace="$namespace", cluster="$cluster"}) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster ignores the keys of a token issuer
      description: Another source than {{ $labels.source }} has the same issuer name, or has not answered yet.
  # The window bridges the time in which a program that is restarted again and again counts as starting.
  - alert: ConclaveInstancesCritical
    expr: |
      max by (namespace, cluster)
        (max_over_time(conclave_registry_instances{namespace="$namespace", cluster="$cluster", health="critical"}[2m])) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Service instances in $namespace/$cluster fail their checks
      description: '{{ $value }} of the registered instances are critical, and get no traffic.'

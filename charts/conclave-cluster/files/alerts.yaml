# What a person should hear of. `templates/monitoring.yaml` fills in the names of this release, and where each has its runbook: under its
# name in docs/kubernetes/runbooks.md. `ci/alerts-test.yaml` shows when they speak.
rules:
  - alert: ConclaveNoLeader
    expr: |
      max by (namespace, cluster) (etcd_server_has_leader{namespace="$namespace", cluster="$cluster"}) == 0
      or absent(etcd_server_has_leader{namespace="$namespace", cluster="$cluster"})
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: $namespace/$cluster takes no writes
      description: No member hears a leader, or none can be asked.
  # A cluster with members to spare is another matter than one that the next failure stops.
  - alert: ConclaveQuorumAtRisk
    expr: |
      $replicas - count by (namespace, cluster) (etcd_server_has_leader{namespace="$namespace", cluster="$cluster"} == 1)
      >= ($replicas - 1) / 2 > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: $namespace/$cluster stands still if one more member fails
      description: 'Missing members: {{ $value }} of $replicas.'
  - alert: ConclaveMemberMissing
    expr: |
      $replicas - count by (namespace, cluster) (etcd_server_has_leader{namespace="$namespace", cluster="$cluster"} == 1)
      < ($replicas - 1) / 2 > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster lacks a member
      description: 'Missing members: {{ $value }} of $replicas. The operator has not replaced them.'
  - alert: ConclaveLeaderChanges
    expr: |
      max by (namespace, cluster)
        (increase(etcd_server_leader_changes_seen_total{namespace="$namespace", cluster="$cluster"}[15m])) >= 4
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster changes its leader again and again
      description: '{{ $value | printf "%.0f" }} times within 15 minutes. Writes wait each time.'
  - alert: ConclaveSlowDisk
    expr: |
      histogram_quantile(0.99, sum by (namespace, cluster, pod, le)
        (rate(etcd_disk_wal_fsync_duration_seconds_bucket{namespace="$namespace", cluster="$cluster"}[5m]))) > 0.5
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The disk of $namespace/{{ $labels.pod }} is slow
      description: One sync in a hundred takes {{ $value | humanizeDuration }} and more.
  - alert: ConclaveProposalsFail
    expr: |
      sum by (namespace, cluster)
        (rate(etcd_server_proposals_failed_total{namespace="$namespace", cluster="$cluster"}[15m])) > 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: $namespace/$cluster does not get writes done in time
      description: '{{ $value | printf "%.1f" }} a second end with an error.'
  - alert: ConclaveQuotaNearlyUsed
    expr: |
      etcd_mvcc_db_total_size_in_bytes{namespace="$namespace", cluster="$cluster"}
      / (etcd_server_quota_backend_bytes > 0) > 0.8
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The quota of $namespace/{{ $labels.pod }} is nearly used up
      description: '{{ $value | humanizePercentage }} of what its store may hold is used. Beyond that, writes are refused.'
  - alert: ConclaveDiskNearlyFull
    expr: |
      conclave_disk_free_bytes{namespace="$namespace", cluster="$cluster"} / conclave_disk_total_bytes < 0.2
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The disk of $namespace/{{ $labels.pod }} is nearly full
      description: '{{ $value | humanizePercentage }} of it is free. Below an eighth, writes may be refused.'
  - alert: ConclaveWritesRefused
    expr: |
      max by (namespace, cluster)
        (etcd_debugging_server_alarms{namespace="$namespace", cluster="$cluster", alarm_type="NOSPACE"}) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: $namespace/$cluster refuses writes, for want of space
      description: A member has used up its quota or its disk, and raised the alarm NOSPACE.
  - alert: ConclaveMemberCorrupt
    expr: |
      max by (namespace, cluster, server_id)
        (etcd_debugging_server_alarms{namespace="$namespace", cluster="$cluster", alarm_type="CORRUPT"}) == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: A member of $namespace/$cluster has other data than the others
      description: It is {{ $labels.server_id }}. What clients read of it may be wrong.
  - alert: ConclaveMemberDamaged
    expr: |
      max by (namespace, cluster, pod) (conclave_data_damaged{namespace="$namespace", cluster="$cluster"}) == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: A file of $namespace/{{ $labels.pod }} is damaged
      description: It has not healed by itself.
  - alert: ConclaveCertificateEnds
    expr: |
      min by (namespace, cluster, pod, door)
        (conclave_tls_certificate_not_after_seconds{namespace="$namespace", cluster="$cluster"}) - time() < 7 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: A certificate of $namespace/{{ $labels.pod }} ends
      description: That for {{ $labels.door }} ends in {{ $value | humanizeDuration }}, and was not renewed.

# `templates/monitoring.yaml` fills in the names of the release and links each alert to docs/kubernetes/runbooks.md.
# `ci/alerts-test.yaml` tests when they fire.
rules:
  - alert: ConclaveOperatorMissing
    expr: |
      max by (namespace, job) (conclave_operator_leads{namespace="$namespace", job="$name"}) == 0
      or absent(conclave_operator_leads{namespace="$namespace", job="$name"})
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: No Conclave operator is active
      description: Clusters keep serving, but are not repaired, scaled or upgraded.
  - alert: ConclaveOperatorFails
    expr: |
      sum by (namespace, job) (increase(conclave_operator_failures_total{namespace="$namespace", job="$name"}[15m])) >= 5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: The Conclave operator keeps failing
      description: '{{ $value | printf "%.0f" }} reconciliation failures in 15 minutes.'
  - alert: ConclaveClusterNeedsAPerson
    expr: |
      conclave_cluster_condition{condition=~"CertificatesReady|ClusterIDConsistent|MembersReady|StorageReady", job="$name"} == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Manual action is needed for {{ $labels.namespace }}/{{ $labels.cluster }}
      description: Its condition {{ $labels.condition }} is false. See its message for the cause.
  - alert: ConclaveBackupsFail
    expr: max by (namespace, schedule) (conclave_backup_schedule_failing{job="$name"}) == 1
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: The backup schedule {{ $labels.namespace }}/{{ $labels.schedule }} stores nothing
      description: See the message of its condition Ready for the cause.
  # Applies only where the file of `conclavectl backup run --status-file` is scraped.
  - alert: ConclaveBackupTooOld
    expr: time() - conclave_backup_last_success_timestamp_seconds > 26 * 3600
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: No backup has succeeded for 26 hours
      description: The newest backup of {{ $labels.instance }} is {{ $value | humanizeDuration }} old.

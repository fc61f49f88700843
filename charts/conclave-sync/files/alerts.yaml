# `templates/monitoring.yaml` fills in the names of the release and links each alert to docs/kubernetes/runbooks.md.
# The first alert waits for a fifth of the exports' TTL, and at most five minutes. `ci/alerts-test.yaml` tests when they fire.
rules:
  - alert: ConclaveSyncMissing
    expr: absent(conclave_sync_leader{namespace="$namespace", job="$name"} == 1)
    for: $missingFor
    labels: {severity: critical, namespace: "$namespace", job: "$name"}
    annotations:
      summary: No Conclave sync is active
      description: Imported Services no longer change, and exported instances will expire.
  - alert: ConclaveSyncExportsExpiring
    expr: |
      time() - conclave_sync_last_renewal_timestamp_seconds{namespace="$namespace", job="$name"} > conclave_sync_export_ttl_seconds / 2
      and conclave_sync_leader == 1
      and ignoring (direction) conclave_sync_services{direction="export"} > 0
    labels: {severity: critical}
    annotations:
      summary: Exported instances will expire
      description: The Conclave sync has not renewed them for half of their TTL.
  # conclave_sync_empty_services has no alert, because it also counts workloads that are scaled to zero.
  - alert: ConclaveSyncServicesFail
    expr: max by (namespace, job) (conclave_sync_failing_services{namespace="$namespace", job="$name"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Some Services of the Conclave sync cannot work
      description: "Failing Services: {{ $value }}. Their Events name the cause."

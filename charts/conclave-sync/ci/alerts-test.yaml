# Tests when the alerts in files/alerts.yaml fire. scripts/charts.sh runs `promtool test rules` with the names of
# ci/all-values.yaml, whose exports last ten minutes.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: the leader changes once, and renewals continue
    interval: 1m
    input_series:
      - {series: 'conclave_sync_leader{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 1x9 0x20}
      - {series: 'conclave_sync_leader{namespace="trial", job="trial-conclave-sync", pod="b"}', values: 0x10 1x19}
      - {series: 'conclave_sync_last_renewal_timestamp_seconds{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 0+60x9 540x20}
      - {series: 'conclave_sync_export_ttl_seconds{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 600x30}
      - {series: 'conclave_sync_services{namespace="trial", job="trial-conclave-sync", pod="a", direction="export"}', values: 1x30}
      - {series: 'conclave_sync_failing_services{namespace="trial", job="trial-conclave-sync", pod="b"}', values: 0x26 1x3}
    alert_rule_test:
      - {eval_time: 10m, alertname: ConclaveSyncMissing}
      - {eval_time: 9m, alertname: ConclaveSyncExportsExpiring}
      - {eval_time: 30m, alertname: ConclaveSyncExportsExpiring}
      - {eval_time: 30m, alertname: ConclaveSyncServicesFail}
  - name: a workload is scaled to zero
    interval: 1m
    input_series:
      - {series: 'conclave_sync_empty_services{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 1x30}
      - {series: 'conclave_sync_failing_services{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 30m, alertname: ConclaveSyncServicesFail}
  - name: the sync is gone, and the alert leaves eight of the ten minutes
    interval: 1m
    input_series:
      - {series: 'conclave_sync_leader{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 1x9 stale}
    alert_rule_test:
      - eval_time: 12m
        alertname: ConclaveSyncMissing
        exp_alerts:
          - exp_labels: {severity: critical, namespace: trial, job: trial-conclave-sync}
            exp_annotations:
              summary: No Conclave sync is active
              description: Imported Services no longer change, and exported instances will expire.
              runbook_url: https://wiki.example.com/conclave#conclavesyncmissing
  - name: the leader cannot renew, and a Service keeps failing
    interval: 1m
    input_series:
      - {series: 'conclave_sync_leader{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 1x30}
      - {series: 'conclave_sync_last_renewal_timestamp_seconds{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 60x30}
      - {series: 'conclave_sync_export_ttl_seconds{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 600x30}
      - {series: 'conclave_sync_services{namespace="trial", job="trial-conclave-sync", pod="a", direction="export"}', values: 1x30}
      - {series: 'conclave_sync_failing_services{namespace="trial", job="trial-conclave-sync", pod="a"}', values: 1x30}
    alert_rule_test:
      - eval_time: 7m
        alertname: ConclaveSyncExportsExpiring
        exp_alerts:
          - exp_labels: {severity: critical, namespace: trial, job: trial-conclave-sync, pod: a}
            exp_annotations:
              summary: Exported instances will expire
              description: The Conclave sync has not renewed them for half of their TTL.
              runbook_url: https://wiki.example.com/conclave#conclavesyncexportsexpiring
      - eval_time: 6m
        alertname: ConclaveSyncServicesFail
        exp_alerts:
          - exp_labels: {severity: warning, namespace: trial, job: trial-conclave-sync}
            exp_annotations:
              summary: Some Services of the Conclave sync cannot work
              description: "Failing Services: 1. Their Events name the cause."
              runbook_url: https://wiki.example.com/conclave#conclavesyncservicesfail

# Tests when the alerts in files/alerts.yaml fire. scripts/charts.sh runs `promtool test rules` with the names of
# ci/all-values.yaml.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: one operator leads, another one waits, and all is well
    interval: 1m
    input_series:
      - {series: 'conclave_operator_leads{namespace="trial", job="trial-conclave-operator", pod="a"}', values: 0x60}
      - {series: 'conclave_operator_leads{namespace="trial", job="trial-conclave-operator", pod="b"}', values: 1x60}
      - {series: 'conclave_operator_failures_total{namespace="trial", job="trial-conclave-operator", pod="b"}', values: 0x45 3x15}
      - series: 'conclave_cluster_condition{namespace="shop", cluster="orders", job="trial-conclave-operator", condition="StorageReady"}'
        values: 1x60
      # Nothing is under way.
      - series: 'conclave_cluster_condition{namespace="shop", cluster="orders", job="trial-conclave-operator", condition="Progressing"}'
        values: 0x60
    alert_rule_test:
      - {eval_time: 1h, alertname: ConclaveOperatorMissing}
      - {eval_time: 1h, alertname: ConclaveOperatorFails}
      - {eval_time: 1h, alertname: ConclaveClusterNeedsAPerson}
      - {eval_time: 1h, alertname: ConclaveBackupTooOld}
  - name: all wait, one cluster is refused what it needs, and nobody makes backups
    interval: 1m
    input_series:
      - {series: 'conclave_operator_leads{namespace="trial", job="trial-conclave-operator", pod="a"}', values: 0x60}
      - {series: 'conclave_operator_failures_total{namespace="trial", job="trial-conclave-operator", pod="a"}', values: 0+1x60}
      - series: 'conclave_cluster_condition{namespace="shop", cluster="orders", job="trial-conclave-operator", condition="StorageReady"}'
        values: 0x60
      - {series: 'conclave_backup_last_success_timestamp_seconds{instance="backups:9100"}', values: 0x1800}
    alert_rule_test:
      - eval_time: 1h
        alertname: ConclaveOperatorMissing
        exp_alerts:
          - exp_labels: &operator {severity: warning, namespace: trial, job: trial-conclave-operator}
            exp_annotations: &missing
              summary: No Conclave operator is active
              description: Clusters keep serving, but are not repaired, scaled or upgraded.
              runbook_url: https://wiki.example.com/conclave#conclaveoperatormissing
      - eval_time: 1h
        alertname: ConclaveOperatorFails
        exp_alerts:
          - exp_labels: *operator
            exp_annotations:
              summary: The Conclave operator keeps failing
              description: 15 reconciliation failures in 15 minutes.
              runbook_url: https://wiki.example.com/conclave#conclaveoperatorfails
      - eval_time: 1h
        alertname: ConclaveClusterNeedsAPerson
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, cluster: orders, job: trial-conclave-operator, condition: StorageReady}
            exp_annotations:
              summary: Manual action is needed for shop/orders
              description: Its condition StorageReady is false. See its message for the cause.
              runbook_url: https://wiki.example.com/conclave#conclaveclusterneedsaperson
      - {eval_time: 25h, alertname: ConclaveBackupTooOld}
      - eval_time: 27h
        alertname: ConclaveBackupTooOld
        exp_alerts:
          - exp_labels: {severity: warning, instance: "backups:9100"}
            exp_annotations:
              summary: No backup has succeeded for 26 hours
              description: The newest backup of backups:9100 is 1d 3h 0m 0s old.
              runbook_url: https://wiki.example.com/conclave#conclavebackuptooold
  - name: nobody can be asked
    interval: 1m
    alert_rule_test:
      - {eval_time: 10m, alertname: ConclaveOperatorMissing, exp_alerts: [{exp_labels: *operator, exp_annotations: *missing}]}
  - name: one backup schedule recovers on a retry, and another keeps failing
    interval: 1m
    input_series:
      - {series: 'conclave_backup_schedule_failing{namespace="shop", schedule="books", job="trial-conclave-operator"}', values: 1x20 0x40}
      - {series: 'conclave_backup_schedule_failing{namespace="shop", schedule="orders", job="trial-conclave-operator"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 20m, alertname: ConclaveBackupsFail}
      - eval_time: 31m
        alertname: ConclaveBackupsFail
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, schedule: orders}
            exp_annotations:
              summary: The backup schedule shop/orders stores nothing
              description: See the message of its condition Ready for the cause.
              runbook_url: https://wiki.example.com/conclave#conclavebackupsfail

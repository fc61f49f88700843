# Tests files/backup-alerts.yaml, and that the shared alerts get the names and size of ci/all-values.yaml.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: the first backup fails, the second succeeds, and the third fails
    interval: 1m
    input_series:
      - {series: 'kube_cronjob_status_last_schedule_time{namespace="trial", cronjob="orders-backup"}', values: 0x119 7200x119 14400x119}
      - {series: 'kube_cronjob_status_last_successful_time{namespace="trial", cronjob="orders-backup"}', values: _x121 7260x238}
    alert_rule_test:
      - eval_time: 90m
        alertname: ConclaveBackupsFail
        exp_alerts: &failing
          - exp_labels: {severity: warning, namespace: trial, cronjob: orders-backup}
            exp_annotations:
              summary: The backups of trial/orders store nothing
              description: A backup has been due for an hour. The log of its Job has the cause, such as a changed password.
              runbook_url: runbooks#conclavebackupsfail
      - {eval_time: 210m, alertname: ConclaveBackupsFail}
      - {eval_time: 330m, alertname: ConclaveBackupsFail, exp_alerts: *failing}
  - name: a backup is running at every scrape, and each succeeds
    interval: 1m
    input_series:
      - {series: 'kube_cronjob_status_last_schedule_time{namespace="trial", cronjob="orders-backup"}', values: 60+60x90}
      - {series: 'kube_cronjob_status_last_successful_time{namespace="trial", cronjob="orders-backup"}', values: 50+60x90}
    alert_rule_test:
      - {eval_time: 90m, alertname: ConclaveBackupsFail}
  - name: three of five members are left
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-0"}', values: 1x20}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-1"}', values: 1x20}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-2"}', values: 1x20}
    alert_rule_test:
      - {eval_time: 20m, alertname: ConclaveNoLeader}
      - eval_time: 20m
        alertname: ConclaveQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, namespace: trial, cluster: orders}
            exp_annotations:
              summary: trial/orders loses its quorum if one more member fails
              description: 'Missing members: 2 of 5.'
              runbook_url: runbooks#conclavequorumatrisk

# The operator reports its own backups. This chart has a CronJob, which kube-state-metrics reports.
rules:
  - alert: ConclaveBackupsFail
    expr: |
      max by (namespace, cronjob) (
        kube_cronjob_status_last_schedule_time{namespace="$namespace", cronjob="$cluster-backup"}
        unless kube_cronjob_status_last_successful_time >= kube_cronjob_status_last_schedule_time
        unless changes(kube_cronjob_status_last_successful_time[15m]) > 0
      )
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The backups of $namespace/$cluster store nothing
      description: A backup has been due for an hour. The log of its Job has the cause, such as a changed password.

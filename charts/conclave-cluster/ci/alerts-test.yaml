# Tests when the alerts in files/alerts.yaml fire. scripts/charts.sh runs `promtool test rules` with the names of
# ci/all-values.yaml: the cluster `orders` of five members in the namespace `trial`.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: a cluster at rest, and another one without a leader
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-0"}', values: 1x60}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-1"}', values: 1x60}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-2"}', values: 1x60}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-3"}', values: 1x60}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-4"}', values: 1x60}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="others", pod="others-0"}', values: 0x60}
      - {series: 'etcd_server_leader_changes_seen_total{namespace="trial", cluster="orders", pod="orders-0"}', values: 1x30 2x30}
      - {series: 'etcd_server_quota_backend_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: -1x60}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 100x60}
      - {series: 'conclave_disk_free_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 50x60}
      # One scrape finds the member full, after an election.
      - {series: 'conclave_session_load_ratio{namespace="trial", cluster="orders", pod="orders-0"}', values: 0.2x55 2 0.2x4}
      - {series: 'conclave_disk_total_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 100x60}
    alert_rule_test:
      - {eval_time: 1h, alertname: ConclaveNoLeader}
      - {eval_time: 1h, alertname: ConclaveQuorumAtRisk}
      - {eval_time: 1h, alertname: ConclaveMemberMissing}
      - {eval_time: 1h, alertname: ConclaveLeaderChanges}
      - {eval_time: 1h, alertname: ConclaveSessionsNearLimit}
      - {eval_time: 1h, alertname: ConclaveQuotaNearlyUsed}
      - {eval_time: 1h, alertname: ConclaveDiskNearlyFull}
  - name: one of five goes, then a second one, then all
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-0"}', values: 1x80 0x20}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-1"}', values: 1x80 0x20}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-2"}', values: 1x80 0x20}
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-3"}', values: 1x40 0x60}
      # A read replica does not make up for a voter.
      - {series: 'etcd_server_has_leader{namespace="trial", cluster="orders", pod="orders-5"}', values: 1x80 0x20}
      - {series: 'etcd_server_is_learner{namespace="trial", cluster="orders", pod="orders-5"}', values: 1x100}
    alert_rule_test:
      - eval_time: 30m
        alertname: ConclaveMemberMissing
        exp_alerts:
          - exp_labels: &orders {severity: warning, namespace: trial, cluster: orders}
            exp_annotations:
              summary: trial/orders is missing a member
              description: 'Missing members: 1 of 5. They have not been replaced.'
              runbook_url: https://wiki.example.com/conclave#conclavemembermissing
      - {eval_time: 30m, alertname: ConclaveQuorumAtRisk}
      - {eval_time: 60m, alertname: ConclaveMemberMissing}
      - eval_time: 60m
        alertname: ConclaveQuorumAtRisk
        exp_alerts:
          - exp_labels: &urgent {severity: critical, namespace: trial, cluster: orders}
            exp_annotations:
              summary: trial/orders loses its quorum if one more member fails
              description: 'Missing members: 2 of 5.'
              runbook_url: https://wiki.example.com/conclave#conclavequorumatrisk
      - {eval_time: 60m, alertname: ConclaveNoLeader}
      - eval_time: 90m
        alertname: ConclaveNoLeader
        exp_alerts:
          - exp_labels: *urgent
            exp_annotations: &no_leader
              summary: trial/orders has no leader and accepts no writes
              description: No member reports a leader, or no member can be scraped.
              runbook_url: https://wiki.example.com/conclave#conclavenoleader
  - name: nobody can be asked
    interval: 1m
    alert_rule_test:
      - {eval_time: 5m, alertname: ConclaveNoLeader, exp_alerts: [{exp_labels: *urgent, exp_annotations: *no_leader}]}
  - name: much goes wrong with a member
    interval: 1m
    input_series:
      - series: 'etcd_server_leader_changes_seen_total{namespace="trial", cluster="orders", pod="orders-0"}'
        values: 0+1x60
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="trial", cluster="orders", pod="orders-0", le="0.512"}'
        values: 0x60
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="trial", cluster="orders", pod="orders-0", le="1.024"}'
        values: 0+60x60
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="trial", cluster="orders", pod="orders-0", le="+Inf"}'
        values: 0+60x60
      - series: 'etcd_server_proposals_failed_total{namespace="trial", cluster="orders", pod="orders-0"}'
        values: 0+60x60
      - {series: 'etcd_server_quota_backend_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 100x60}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 90x60}
      - {series: 'conclave_disk_free_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 10x60}
      - {series: 'conclave_disk_total_bytes{namespace="trial", cluster="orders", pod="orders-0"}', values: 100x60}
      - series: 'etcd_debugging_server_alarms{namespace="trial", cluster="orders", pod="orders-0", server_id="a1", alarm_type="NOSPACE"}'
        values: 1x60
      - series: 'etcd_debugging_server_alarms{namespace="trial", cluster="orders", pod="orders-0", server_id="b2", alarm_type="CORRUPT"}'
        values: 1x60
      - series: 'conclave_tls_certificate_not_after_seconds{namespace="trial", cluster="orders", pod="orders-0", door="client"}'
        values: 176400x120
      - {series: 'conclave_session_load_ratio{namespace="trial", cluster="orders", pod="orders-0"}', values: 0.75x60}
      - {series: 'conclave_data_damaged{namespace="trial", cluster="orders", pod="orders-0"}', values: 1x60}
    alert_rule_test:
      - eval_time: 1h
        alertname: ConclaveLeaderChanges
        exp_alerts:
          - exp_labels: *orders
            exp_annotations:
              summary: trial/orders changes its leader frequently
              description: 15 leader changes in 15 minutes. Each one delays writes.
              runbook_url: https://wiki.example.com/conclave#conclaveleaderchanges
      - eval_time: 1h
        alertname: ConclaveSlowDisk
        exp_alerts:
          - exp_labels: &member {severity: warning, namespace: trial, cluster: orders, pod: orders-0}
            exp_annotations:
              summary: The disk of trial/orders-0 is slow
              description: The slowest 1% of log syncs take 1.019s or more.
              runbook_url: https://wiki.example.com/conclave#conclaveslowdisk
      - eval_time: 1h
        alertname: ConclaveProposalsFail
        exp_alerts:
          - exp_labels: *orders
            exp_annotations:
              summary: trial/orders has failing writes
              description: 1.0 proposals fail per second.
              runbook_url: https://wiki.example.com/conclave#conclaveproposalsfail
      - eval_time: 1h
        alertname: ConclaveSessionsNearLimit
        exp_alerts:
          - exp_labels: *orders
            exp_annotations:
              summary: trial/orders is near its capacity for sessions
              description: Renewals take 75% of the delay at which a member refuses new sessions.
              runbook_url: https://wiki.example.com/conclave#conclavesessionsnearlimit
      - eval_time: 1h
        alertname: ConclaveQuotaNearlyUsed
        exp_alerts:
          - exp_labels: *member
            exp_annotations:
              summary: The quota of trial/orders-0 is nearly used up
              description: 90% of the quota is used. At the quota, writes are rejected.
              runbook_url: https://wiki.example.com/conclave#conclavequotanearlyused
      - eval_time: 1h
        alertname: ConclaveDiskNearlyFull
        exp_alerts:
          - exp_labels: *member
            exp_annotations:
              summary: The disk of trial/orders-0 is nearly full
              description: 10% of the disk is free. Below 12.5%, writes may be rejected.
              runbook_url: https://wiki.example.com/conclave#conclavedisknearlyfull
      - eval_time: 1h
        alertname: ConclaveWritesRefused
        exp_alerts:
          - exp_labels: *urgent
            exp_annotations:
              summary: trial/orders is out of space and rejects writes
              description: A member has used up its quota or its disk, and raised the alarm NOSPACE.
              runbook_url: https://wiki.example.com/conclave#conclavewritesrefused
      - eval_time: 1h
        alertname: ConclaveMemberCorrupt
        exp_alerts:
          - exp_labels: {severity: critical, namespace: trial, cluster: orders, server_id: b2}
            exp_annotations:
              summary: A member of trial/orders has inconsistent data
              description: The member ID is b2. Reads from it may return wrong results.
              runbook_url: https://wiki.example.com/conclave#conclavemembercorrupt
      - eval_time: 1h
        alertname: ConclaveMemberDamaged
        exp_alerts:
          - exp_labels: {severity: warning, namespace: trial, cluster: orders, pod: orders-0}
            exp_annotations:
              summary: A file of trial/orders-0 is damaged
              description: The member has not repaired it.
              runbook_url: https://wiki.example.com/conclave#conclavememberdamaged
      - eval_time: 1h
        alertname: ConclaveCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, namespace: trial, cluster: orders, pod: orders-0, door: client}
            exp_annotations:
              summary: A certificate of trial/orders-0 expires soon
              description: The certificate for client expires in 2d 0h 0m 0s, and was not renewed.
              runbook_url: https://wiki.example.com/conclave#conclavecertificateends
  - name: instances start, one fails briefly, and then two fail between their restarts
    interval: 1m
    input_series:
      - {series: 'conclave_registry_instances{namespace="trial", cluster="orders", pod="orders-0", health="starting"}', values: 3x60}
      - series: 'conclave_registry_instances{namespace="trial", cluster="orders", pod="orders-0", health="critical"}'
        values: 0x14 1 0x33 2 0 2 0 2 0 2 0 2 0 2
    alert_rule_test:
      - {eval_time: 20m, alertname: ConclaveInstancesCritical}
      - eval_time: 1h
        alertname: ConclaveInstancesCritical
        exp_alerts:
          - exp_labels: {severity: warning, namespace: trial, cluster: orders}
            exp_annotations:
              summary: Service instances in trial/orders fail their checks
              description: 2 of the registered instances are critical, and get no traffic.
              runbook_url: https://wiki.example.com/conclave#conclaveinstancescritical
  - name: one source of token keys is refreshed, one has stopped, and one is ignored
    interval: 1m
    input_series:
      - series: 'conclave_oidc_last_refresh_timestamp_seconds{namespace="trial", cluster="orders", pod="orders-0", source="fresh"}'
        values: 0+60x60
      - series: 'conclave_oidc_last_refresh_timestamp_seconds{namespace="trial", cluster="orders", pod="orders-0", source="stopped"}'
        values: 0+60x30 1800x29
      # During a rotation, one source has the new key before the other.
      - {series: 'conclave_oidc_ignored_keys{namespace="trial", cluster="orders", pod="orders-0", source="fresh"}', values: 0x54 1x5}
      - {series: 'conclave_oidc_ignored_keys{namespace="trial", cluster="orders", pod="orders-0", source="staging"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 45m, alertname: ConclaveTokenKeysStale}
      - eval_time: 1h
        alertname: ConclaveTokenKeysStale
        exp_alerts:
          - exp_labels: {severity: warning, namespace: trial, cluster: orders, pod: orders-0, source: stopped}
            exp_annotations:
              summary: The token keys of trial/orders-0 are missing or stale
              description: The member cannot read stopped, and refuses the tokens of keys that it lacks.
              runbook_url: https://wiki.example.com/conclave#conclavetokenkeysstale
      - eval_time: 1h
        alertname: ConclaveTokenKeysIgnored
        exp_alerts:
          - exp_labels: {severity: warning, namespace: trial, cluster: orders, source: staging}
            exp_annotations:
              summary: trial/orders ignores the keys of a token issuer
              description: Another source than staging has the same issuer name, or has not answered yet.
              runbook_url: https://wiki.example.com/conclave#conclavetokenkeysignored

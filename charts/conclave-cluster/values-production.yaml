# A starting point for production. docs/kubernetes/install-with-operator.md lists the values to add.
replicas: 3

storage:
  # Space for the quota, a second copy of the data while a snapshot is installed, and the Raft log.
  size: 20Gi

server:
  quotaBytes: 4294967296
  # Without this, history is compacted only near the quota, which makes backups and new members slower.
  autoCompaction: 1h

auth: Enabled

pod:
  # There is no CPU limit, because throttling delays heartbeats and lease renewals.
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 2Gi}

# The chart refuses to render until you set backup.place.
backup:
  continuous: {fullEverySeconds: 21600, incrementEverySeconds: 10}
  keep: {last: 8, days: 14}

# These are left out if the Prometheus operator is not installed. `helm template` needs `--api-versions monitoring.coreos.com/v1`.
metrics:
  podMonitor: {enabled: true}
  prometheusRule: {enabled: true}

networkPolicy:
  enabled: true

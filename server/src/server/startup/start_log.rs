//! The log lines of a start that scripts and runbooks search etcd's log for, with etcd's messages and field names.

use conclave_net::url::Endpoint;
use conclave_state::version;

use crate::config::{AutoCompaction, Config};

fn list(urls: &[Endpoint]) -> String {
    urls.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(",")
}

/// Logs the version, the messages from reading the configuration, and the settings.
pub(crate) fn begin(config: &Config) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        etcd_version = %version::ETCD,
        name = config.name,
        data_dir = %config.data_dir.display(),
        "starting a member"
    );
    for message in &config.deferred_logs {
        let (name, value) = &message.field;
        if message.warning {
            tracing::warn!(about = name, value, "{}", message.message);
        } else {
            tracing::info!(about = name, value, "{}", message.message);
        }
    }
    settings(config);
}

/// Logs the effective settings.
fn settings(config: &Config) {
    let (mode, retention) = match config.compaction.automatic {
        None => ("periodic", "0s".to_owned()),
        Some(AutoCompaction::NearQuota) => ("periodic", "until near the quota".to_owned()),
        Some(AutoCompaction::Periodic(time)) => ("periodic", format!("{time:?}")),
        Some(AutoCompaction::Revisions(count)) => ("revision", count.to_string()),
    };
    tracing::info!(
        "etcd-version" = %version::ETCD,
        name = config.name,
        "data-dir" = %config.data_dir.display(),
        "force-new-cluster" = config.forced.new_cluster,
        "heartbeat-interval" = ?config.heartbeat,
        "election-timeout" = ?config.election_timeout,
        "initial-election-tick-advance" = config.early_election,
        "snapshot-count" = config.raft_log.flush_entries,
        "snapshot-catchup-entries" = config.raft_log.keep_entries,
        "initial-advertise-peer-urls" = list(&config.advertise_peer),
        "listen-peer-urls" = list(&config.listen_peer),
        "advertise-client-urls" = list(&config.advertise_client),
        "listen-client-urls" = list(&config.listen_client),
        "listen-metrics-urls" = list(&config.listen_metrics),
        "quota-backend-bytes" = config.quota_bytes,
        "max-request-bytes" = config.max_request_bytes,
        "max-txn-ops" = config.max_txn_ops,
        "max-concurrent-streams" = config.max_concurrent_streams,
        "pre-vote" = config.pre_vote,
        "initial-corrupt-check" = config.checks.initial,
        "corrupt-check-time-interval" = ?config.checks.periodic,
        "auto-compaction-mode" = mode,
        "auto-compaction-retention" = retention,
        "max-learners" = config.max_learners,
        "starting an etcd server"
    );
}

/// Logs the listeners, once they accept connections.
pub(crate) fn listeners(config: &Config) {
    tracing::info!("now serving peer/client/metrics");
    config.listen_peer.iter().for_each(|address| tracing::info!(%address, "serving peer traffic"));
    config.listen_metrics.iter().for_each(|address| tracing::info!(%address, "serving metrics"));
}

/// Logs the client listeners. Scripts treat these lines as a sign of readiness.
pub(crate) fn serving_clients(listeners: &[Endpoint]) {
    for address in listeners {
        if address.tls() {
            tracing::info!(%address, "serving client traffic securely");
        } else {
            tracing::info!(%address, "serving client traffic insecurely; this is strongly discouraged!");
        }
    }
}

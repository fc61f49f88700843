//! Finds the members that a first start begins with: through discovery, or else in `--initial-cluster`.
//!
//! This runs before the data directory is opened.

use std::time::Duration;

use conclave_net::initial_cluster::{InitialClusterError, same_urls, url_mismatch};
use conclave_node::datadir::has_member;
use conclave_storage::failure::Failure;

use crate::{
    config::{Config, Discovery},
    discovery,
    server::{StopSignals, members::sorted_urls},
};

const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Discovers the initial members if discovery is configured and the data directory holds no member. Returns `None` if a
/// signal arrives first.
pub(crate) async fn discover(mut config: Config, stop_signals: &mut StopSignals) -> Result<Option<Config>, Failure> {
    if has_member(&config.data_dir) {
        return Ok(Some(config));
    }
    let Some(discovery) = config.discovery.take() else {
        tokio::select! {
            checked = check_own_urls(&config) => checked.map_err(String::from)?,
            _ = stop_signals.next() => return Ok(None),
        }
        return Ok(Some(config));
    };

    let found = tokio::select! {
        found = discovery::members(&config, &discovery) => found?,
        signal = stop_signals.next() => {
            tracing::info!(signal, "stopping before the members of the new cluster were found");
            return Ok(None);
        }
    };
    config.initial_cluster = Ok(found);
    if let Discovery::Registry(registry) = discovery {
        config.initial_cluster_token = registry.token;
    }
    Ok(Some(config))
}

/// Checks that this member's entry in `--initial-cluster` resolves to the advertised addresses. A name may appear in DNS
/// only after the member has started, so failed lookups are repeated for 30 seconds, as in etcd.
async fn check_own_urls(config: &Config) -> Result<(), InitialClusterError> {
    // An invalid `--initial-cluster` is reported later, where start-up needs the list.
    let Ok(members) = &config.initial_cluster else { return Ok(()) };
    let listed = sorted_urls(&members[&config.name]);
    let advertised = sorted_urls(&config.advertise_peer);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        match same_urls(&listed, &advertised) {
            Ok(true) => return Ok(()),
            Ok(false) => return Err(url_mismatch(&config.name, &listed, &advertised)),
            Err(error) if tokio::time::Instant::now() >= deadline => return Err(error),
            Err(error) => tracing::warn!(error = error.to_string(), "failed to resolve URL Host"),
        }
        tokio::time::sleep(LOOKUP_RETRY_DELAY).await;
    }
}

//! Divides file descriptors among clients, peers, the store and the log.
//!
//! Clients must not take them all, or the process could not accept peer connections.

use std::sync::Arc;

use conclave_net::connection_limits::ConnectionLimits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::Config;

/// Descriptors reserved in addition to the store's: for peers (at most 256 connections each way), files being removed
/// (256), probes and the log.
const RESERVED: u64 = 1024;

/// Returns the configured client connection limits, capped by the available descriptors.
///
/// First raises the soft limit to the hard limit. Go does this automatically, so etcd operators never had to, and the
/// usual 1,024 is too few for a thousand clients.
pub(crate) fn client_limits(config: &Config) -> Arc<ConnectionLimits> {
    let all = raise_file_limit();
    let wanted = config.limits.connections;
    let remaining = usize::try_from(available(all, config.max_open_files)).unwrap_or(usize::MAX);
    if remaining < wanted && config.limits.connections_explicit {
        tracing::warn!(
            descriptors = all,
            connections = remaining,
            "there are too few file descriptors for --max-connections={wanted}: raise the limit (ulimit -n, LimitNOFILE)"
        );
    } else if remaining < wanted {
        tracing::info!(
            descriptors = all,
            connections = remaining,
            "fitted the connection limit to the open file limit"
        );
    }
    ConnectionLimits::new(wanted.min(remaining), config.limits.connections_per_address)
}

/// Returns limits for proxied connections, which need two descriptors each.
pub(crate) fn proxy_limits() -> Arc<ConnectionLimits> {
    let max = usize::try_from(available(raise_file_limit(), Some(0)) / 2).unwrap_or(usize::MAX);
    ConnectionLimits::new(max, max)
}

/// Raises the descriptor limit as far as allowed and returns it.
fn raise_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // Keep the current limit if this fails.
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    if raised.is_ok() { limit.maximum } else { limit.current }.unwrap_or(u64::MAX)
}

/// Returns the descriptors available to clients: at least a quarter, so that some can always be served.
fn available(all: u64, store: Option<u32>) -> u64 {
    // A store without a limit of its own gets half.
    let store = store.map_or(all / 2, u64::from);
    all.saturating_sub(store.saturating_add(RESERVED)).max(all / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_unreserved_descriptors() {
        assert_eq!(available(1 << 20, Some(1024)), (1 << 20) - 2048);
        assert_eq!(available(1024, Some(1024)), 256);
        assert_eq!(available(10_000, None), 3_976);
        assert!(available(u64::MAX, Some(u32::MAX)) > 1 << 60);
    }
}

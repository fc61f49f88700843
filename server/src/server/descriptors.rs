//! File descriptors: each connection takes one, and so do the store, the log and other members.
//!
//! A process that has none left cannot accept, which clients would do to members if they could take all.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{config::Config, places::Places};

/// Held back beside the store's files: for members (256 connections each way at most), files that are being removed (256), probes
/// and the log.
const OTHERS: u64 = 1024;

/// Room for clients: as many as the operator wants, if there are descriptors for them.
///
/// The process first takes all that it may have. Go does that for each program, so operators of etcd never had to, and a
/// shell's usual limit of 1,024 would not last for a thousand clients.
pub(super) fn places_of_clients(config: &Config) -> Arc<Places> {
    let all = take_all();
    let wanted = config.limits.connections;
    let left = usize::try_from(left(all, config.max_open_files)).unwrap_or(usize::MAX);
    if left < wanted && config.limits.connections_given {
        tracing::warn!(
            descriptors = all,
            connections = left,
            "there are too few file descriptors for --max-connections={wanted}: raise the limit (ulimit -n, LimitNOFILE)"
        );
    } else if left < wanted {
        tracing::info!(descriptors = all, connections = left, "fitted the connection limit to the open file limit");
    }
    Places::new(wanted.min(left), config.limits.connections_per_address)
}

/// Room for connections of which each has another one behind it.
pub(super) fn places_of_pairs() -> Arc<Places> {
    let most = usize::try_from(left(take_all(), Some(0)) / 2).unwrap_or(usize::MAX);
    Places::new(most, most)
}

/// As many as this process may have.
fn take_all() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // Who may not, goes on with what there is.
    let raised = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    if raised.is_ok() { limit.maximum } else { limit.current }.unwrap_or(u64::MAX)
}

/// Of all descriptors, those that clients may have: a quarter at least, or nobody could be served.
fn left(all: u64, store: Option<u32>) -> u64 {
    let store = store.map_or(all / 2, u64::from);
    all.saturating_sub(store.saturating_add(OTHERS)).max(all / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_for_clients() {
        assert_eq!(left(1 << 20, Some(1024)), (1 << 20) - 2048);
        assert_eq!(left(1024, Some(1024)), 256);
        assert_eq!(left(10_000, None), 3_976);
        assert!(left(u64::MAX, Some(u32::MAX)) > 1 << 60);
    }
}

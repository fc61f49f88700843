//! Member addresses and the order in which to try them.
//!
//! Both proxies ask for [`Endpoints::order`] when they need a member, try the endpoints in that order, and record each
//! outcome here. An endpoint is identified by its index in the list.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use conclave_net::url::Url;

/// Round-robin endpoints. An unreachable endpoint is tried last for a while.
#[derive(Debug)]
pub struct Endpoints {
    all: Vec<Endpoint>,
    next_index: Cell<usize>,
    /// How long a failed endpoint is tried last.
    cooldown: Duration,
}

#[derive(Debug)]
struct Endpoint {
    url: Url,
    /// Lower ones first (RFC 2782).
    priority: u16,
    failed: Cell<Option<Instant>>,
}

impl Endpoints {
    #[must_use]
    pub fn new(urls: impl IntoIterator<Item = (u16, Url)>, cooldown: Duration) -> Self {
        let to_endpoint = |(priority, url)| Endpoint { url, priority, failed: Cell::new(None) };
        Self { all: urls.into_iter().map(to_endpoint).collect(), next_index: Cell::new(0), cooldown }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Returns all endpoint indexes in the order in which to try them.
    ///
    /// Endpoints that failed within the cooldown come after all others. Each of the two groups is sorted by priority.
    /// Every call starts one endpoint further on, which spreads the load.
    pub(super) fn order(&self) -> Vec<usize> {
        let first = self.next_index.replace(self.next_index.get().wrapping_add(1));
        let mut order: Vec<_> = (0..self.count()).map(|n| (first % self.count() + n) % self.count()).collect();
        // The sort is stable, so endpoints of equal rank keep the round-robin order.
        order.sort_by_key(|index| {
            let endpoint = &self.all[*index];
            let is_cooling_down = endpoint.failed.get().is_some_and(|at| at.elapsed() < self.cooldown);
            (is_cooling_down, endpoint.priority)
        });
        order
    }

    pub(super) fn url(&self, index: usize) -> &Url {
        &self.all[index].url
    }

    /// Starts or restarts the endpoint's cooldown.
    pub(super) fn record_failure(&self, index: usize, reason: &str) {
        let entry = &self.all[index];
        let previous_failure = entry.failed.replace(Some(Instant::now()));
        let was_cooling_down = previous_failure.is_some_and(|at| at.elapsed() < self.cooldown);
        if !was_cooling_down {
            tracing::warn!(target: "conclave", endpoint = %entry.url, error = reason, rest = ?self.cooldown, "deactivated endpoint");
        }
    }

    /// Returns whether the endpoint failed at or after `moment`.
    pub(super) fn failed_since(&self, index: usize, moment: Instant) -> bool {
        self.all[index].failed.get().is_some_and(|at| at >= moment)
    }

    pub(super) fn record_success(&self, index: usize) {
        self.all[index].failed.set(None);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn endpoints_are_ordered_by_priority_and_health() {
        let url = |port| Url { tls: false, host: "m".to_owned(), port };
        let endpoints = Endpoints::new([(0, url(1)), (0, url(2)), (5, url(3))], Duration::from_secs(60));
        assert_eq!([(); 3].map(|()| endpoints.order()), [[0, 1, 2], [1, 0, 2], [0, 1, 2]]);
        endpoints.record_failure(0, "gone");
        assert_eq!([(); 3].map(|()| endpoints.order()), [[1, 2, 0], [1, 2, 0], [1, 2, 0]]);
        endpoints.record_success(0);
        assert!(endpoints.order().ends_with(&[2]));
    }
}

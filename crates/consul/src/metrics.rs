//! Counts requests and blocked queries.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use conclave_node::metrics::{Kind, Text};
use http::StatusCode;

use crate::route::ROUTES;

#[derive(Debug)]
pub struct Metrics {
    requests: Mutex<BTreeMap<(&'static str, StatusCode), u64>>,
    blocked: AtomicU64,
}

/// Counts a query as blocked until dropped.
pub(crate) struct Blocked<'a>(&'a Metrics);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.blocked.fetch_sub(1, Relaxed);
    }
}

impl Default for Metrics {
    fn default() -> Self {
        let requests = ROUTES.iter().map(|(pattern, _)| ((*pattern, StatusCode::OK), 0)).collect();
        Self { requests: Mutex::new(requests), blocked: AtomicU64::new(0) }
    }
}

impl Metrics {
    pub(crate) fn count(&self, pattern: &'static str, status: StatusCode) {
        *self.requests.lock().unwrap_or_else(PoisonError::into_inner).entry((pattern, status)).or_default() += 1;
    }

    pub(crate) fn blocked(&self) -> Blocked<'_> {
        self.blocked.fetch_add(1, Relaxed);
        Blocked(self)
    }

    pub fn write(&self, text: &mut Text) {
        let help = "Completed requests to the Consul API, by HTTP status and route.";
        text.family("conclave_consul_requests_total", Kind::Counter, help);
        for ((pattern, status), count) in &*self.requests.lock().unwrap_or_else(PoisonError::into_inner) {
            text.sample(&[("code", status.as_str()), ("route", pattern.trim_end_matches('/'))], *count);
        }
        let help = "Blocking queries of the Consul API that are waiting for a change.";
        text.single("conclave_consul_blocked_queries", Kind::Gauge, help, self.blocked.load(Relaxed));
    }
}

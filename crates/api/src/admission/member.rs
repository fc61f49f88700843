//! The limits and records that all front ends of a member share.
//!
//! The *load report* ([`Activity`]) breaks requests and their cost down by key prefix and client. Requests are counted
//! for it only during the minute after an administrator has asked for it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use conclave_node::metrics::{Kind, Text};
use conclave_state::{error::Error, mvcc::ReadView};
use conclave_wire::conclave::admin::v1::AnonymousAccess;

use super::{
    activity::Activity,
    counts::Counts,
    refusals::Refusals,
    request::{Completed, Protocol, Sender},
};
use crate::policy::{anonymous::AnonymousUser, audit::Audit, user_rates::UserRateLimiter};

pub struct Admission {
    rates: UserRateLimiter,
    slow_threshold: Duration,
    audit: Option<Arc<Audit>>,
    counts: Box<Counts>,
    memory_waiters: AtomicU64,
    /// A request's body stays in HTTP/2's buffers while it waits for memory. This is the most that the currently
    /// waiting requests can hold there, in bytes.
    pub(crate) unread: AtomicUsize,
    pub(crate) activity: Activity,
    pub(crate) anonymous_user: Option<Arc<AnonymousUser>>,
    pub refusals: Refusals,
}

/// Counts a request as waiting for memory until dropped.
pub(crate) struct MemoryWaiter<'a>(&'a Admission);

impl Drop for MemoryWaiter<'_> {
    fn drop(&mut self) {
        self.0.memory_waiters.fetch_sub(1, Relaxed);
    }
}

impl Default for Admission {
    /// Has no limit and no log.
    fn default() -> Self {
        Self::new(0, Duration::MAX, None)
    }
}

impl Admission {
    /// `requests_per_user` is per second, and 0 means unlimited.
    #[must_use]
    pub fn new(requests_per_user: u32, slow_threshold: Duration, audit: Option<Arc<Audit>>) -> Self {
        Self {
            rates: UserRateLimiter::new(requests_per_user),
            slow_threshold,
            audit,
            counts: Box::default(),
            memory_waiters: AtomicU64::new(0),
            unread: AtomicUsize::new(0),
            activity: Activity::default(),
            anonymous_user: None,
            refusals: Refusals::default(),
        }
    }

    /// Serves gRPC and JSON calls without credentials as the user `name`.
    #[must_use]
    pub fn with_anonymous_user(self, name: Option<String>) -> Self {
        Self { anonymous_user: name.map(|name| Arc::new(AnonymousUser::new(name))), ..self }
    }

    /// Describes the anonymous user without its clients, or returns `None` if the member has none.
    #[must_use]
    pub fn anonymous_access(&self, view: &ReadView) -> Option<AnonymousAccess> {
        self.anonymous_user.as_ref().map(|user| user.describe(view))
    }

    /// Charges one request to an authenticated user. All protocols draw on the same allowance.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if the user exceeds its rate.
    pub fn charge_user_rate(&self, protocol: Protocol, user: &str) -> Result<(), Error> {
        self.rates.take(user, Instant::now()).inspect_err(|_| {
            self.counts.of(protocol).rate_limited.fetch_add(1, Relaxed);
        })
    }

    /// Returns the audit log, if it is enabled.
    #[must_use]
    pub fn audit(&self) -> Option<&Arc<Audit>> {
        self.audit.as_ref()
    }

    /// Returns whether a load report was requested recently. Only then are requests counted for it.
    #[must_use]
    #[inline]
    pub fn is_reporting(&self) -> bool {
        self.activity.is_counting()
    }

    /// Counts a read or write in the load report. A stream can make many.
    pub fn count_access(&self, sender: Sender<'_>, key: &[u8], is_write: bool) {
        if self.is_reporting() {
            self.activity.count(sender, key, is_write);
        }
    }

    /// Records the end of a request in the metrics, the load report and the slow-request log.
    pub fn complete(&self, request: &Completed<'_>) {
        let counts = self.counts.of(request.sender.protocol);
        counts.outcomes[request.outcome as usize].fetch_add(1, Relaxed);
        if self.is_reporting() {
            self.activity.charge(request.sender, request.key, request.cost);
        }

        // A stream has no duration, and never counts as slow.
        let Some(elapsed) = request.elapsed else { return };
        let is_slow = elapsed > self.slow_threshold;
        if is_slow {
            counts.slow.fetch_add(1, Relaxed);
        }
        if is_slow || tracing::enabled!(tracing::Level::DEBUG) {
            log(request, elapsed, is_slow);
        }
    }

    pub(crate) fn memory_waiter(&self) -> MemoryWaiter<'_> {
        self.memory_waiters.fetch_add(1, Relaxed);
        MemoryWaiter(self)
    }

    pub fn write_metrics(&self, text: &mut Text) {
        self.counts.write(text);
        let help = "Requests that wait for client memory.";
        text.single("conclave_admission_memory_waiters", Kind::Gauge, help, self.memory_waiters.load(Relaxed));
    }
}

/// Uses etcd's message and field names, where it has them. Keys and values are omitted.
#[cold]
fn log(request: &Completed<'_>, elapsed: Duration, is_slow: bool) {
    let Completed { sender, service, method, cost, code, .. } = request;
    // The level of an event must be a constant.
    macro_rules! log_with {
        ($level:ident) => {
            tracing::$level!(
                "time spent" = format!("{elapsed:?}"),
                "response type" = format!("/{service}/{method}"),
                ?code,
                protocol = sender.protocol.name(),
                remote = sender.origin.map(|origin| origin.to_string()).unwrap_or_default(),
                user = sender.user,
                work = format!("{:?}", cost.work),
                "jobs ahead" = cost.jobs_ahead,
                "request size" = cost.received_bytes,
                "response size" = cost.sent_bytes,
                "request stats"
            )
        };
    }
    if is_slow {
        log_with!(warn);
    } else {
        log_with!(debug);
    }
}

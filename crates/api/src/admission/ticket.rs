//! Collects the sender and the cost of one request while it runs.
//!
//! Every front end but ZooKeeper creates a [`Ticket`] when a request arrives. Authentication adds the user, and each
//! poll of the handler adds its work. At the end, the totals go to the slow-request log and to the *load report*, which
//! lists the busiest clients and key prefixes while an administrator asks for it.

use std::{
    cell::{Cell, OnceCell},
    net::SocketAddr,
    time::{Duration, Instant},
};

use conclave_node::metrics::work;

use super::{
    activity::prefix_of,
    member::Admission,
    request::{Cost, Protocol, Sender},
};
use crate::policy::readers::take_jobs_ahead;

#[derive(Debug, Default)]
pub(crate) struct Ticket {
    protocol: Protocol,
    origin: Option<SocketAddr>,
    user: OnceCell<String>,
    /// The prefix of the first key that was counted in the load report.
    prefix: OnceCell<Vec<u8>>,
    cost: Cell<Cost>,
    /// Set once an authorization check has charged the call to its user's rate limit.
    pub(crate) is_rate_charged: Cell<bool>,
}

impl Ticket {
    pub(crate) fn new(protocol: Protocol, origin: Option<SocketAddr>) -> Self {
        Self { protocol, origin, ..Self::default() }
    }

    pub(crate) fn identify(&self, user: &str) {
        self.user.get_or_init(|| user.to_owned());
    }

    pub(crate) fn sender(&self) -> Sender<'_> {
        Sender { protocol: self.protocol, origin: self.origin, user: self.user.get().map_or("", String::as_str) }
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        self.prefix.get().map_or(&[], Vec::as_slice)
    }

    /// Counts a read or write in the load report. The cost of the request goes to the first key.
    pub(crate) fn count_access(&self, admission: &Admission, key: &[u8], is_write: bool) {
        self.prefix.get_or_init(|| prefix_of(key).to_vec());
        admission.count_access(self.sender(), key, is_write);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.cost.update(|cost| Cost { received_bytes: cost.received_bytes + bytes, ..cost });
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.cost.update(|cost| Cost { sent_bytes: cost.sent_bytes + bytes, ..cost });
    }

    /// Runs one step of the request, usually one poll of its handler, and adds the work to its cost.
    ///
    /// When the step receives a result from another thread, that thread's work is added to thread-local counters, which
    /// this reads afterwards. `work::take` returns the time worked, and `take_jobs_ahead` the number of jobs that the
    /// request waited behind in the reader pool. Each call resets its counter.
    ///
    /// The step itself is short, so it is timed only while a load report is collected (`is_reporting`).
    #[inline]
    pub(crate) fn measure<T>(&self, admission: &Admission, step: impl FnOnce() -> T) -> T {
        let started = admission.is_reporting().then(Instant::now);
        // Reset the counters. Anything in them was added by a background task, not by this request.
        work::take();
        take_jobs_ahead();
        let output = step();

        let work = work::take() + started.map_or(Duration::ZERO, |started| started.elapsed());
        self.cost.update(|cost| Cost {
            work: cost.work + work,
            jobs_ahead: cost.jobs_ahead + take_jobs_ahead(),
            ..cost
        });
        output
    }

    pub(crate) fn take_cost(&self) -> Cost {
        self.cost.take()
    }

    /// Moves the cost so far to the load report, which cannot wait for the end of a stream.
    pub(crate) fn report_cost(&self, admission: &Admission) {
        let cost = self.take_cost();
        if admission.is_reporting() {
            admission.activity.charge(self.sender(), self.prefix(), cost);
        }
    }
}

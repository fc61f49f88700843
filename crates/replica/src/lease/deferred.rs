//! Collects the renewals that can wait, so that many share one exchange with the leader.
//!
//! Adding a renewal wakes no thread. The Raft stage takes the batch in a step that it runs anyway, preferably that of a
//! heartbeat. Each renewal belongs to a waiting handler, which bounds their number.
//!
//! # Invariants
//!
//! - No query overtakes a deferred renewal. If the report of a broken stream did, the renewal would restore the
//!   session's full TTL, and its locks would pass on late.
//! - A wait of up to one interval does not prolong a lease, because the leader deducts [`LeaseQuery::waited_ms`].

use std::sync::Mutex;

use conclave_storage::sync::lock;

use crate::raft::message::LeaseQuery;

/// The longest interval between batches. It exceeds the default heartbeat interval, so batches fall in with heartbeats.
const MAX_INTERVAL_MS: u64 = 125;

/// The renewals of one member that wait for the next batch, each with its time of arrival.
#[derive(Debug, Default)]
pub struct DeferredRenewals(Mutex<Vec<(u64, LeaseQuery)>>);

impl DeferredRenewals {
    pub fn add(&self, now_ms: u64, renewal: LeaseQuery) {
        lock(&self.0).push((now_ms, renewal));
    }

    /// Takes all deferred renewals, and returns them followed by `urgent`.
    pub fn take_before(&self, now_ms: u64, urgent: Vec<LeaseQuery>) -> Vec<LeaseQuery> {
        let mut deferred = lock(&self.0);
        if deferred.is_empty() {
            return urgent;
        }

        let with_wait = |(since_ms, renewal): (u64, LeaseQuery)| LeaseQuery {
            waited_ms: now_ms.saturating_sub(since_ms),
            ..renewal
        };
        deferred.drain(..).map(with_wait).chain(urgent).collect()
    }
}

/// Decides in which steps the Raft stage takes a batch.
#[derive(Debug)]
pub struct BatchTimer {
    interval_ms: u64,
    last_batch_ms: u64,
}

impl BatchTimer {
    #[must_use]
    pub fn new(election_ms: u64) -> Self {
        Self { interval_ms: MAX_INTERVAL_MS.min(election_ms / 8), last_batch_ms: 0 }
    }

    /// Returns whether a batch is due, and if so starts the next interval. A batch goes early in a step that
    /// `is_convenient`: one that answers a heartbeat, or after which the thread sleeps for long.
    pub fn take_due(&mut self, now_ms: u64, is_convenient: bool) -> bool {
        let interval_ms = if is_convenient { self.interval_ms * 2 / 3 } else { self.interval_ms };
        let is_due = now_ms >= self.last_batch_ms + interval_ms;
        if is_due {
            self.last_batch_ms = now_ms;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use conclave_state::lease::{Expiry, Grant};
    use conclave_storage::types::{LeaseId, LogIndex};

    use super::*;
    use crate::raft::{message::LeaseOp, request::RequestToken};

    #[test]
    fn an_urgent_query_takes_earlier_renewals_along() {
        let query = |op| LeaseQuery { token: RequestToken(1), id: LeaseId(7), op, waited_ms: 0 };
        let renewal = query(LeaseOp::Renew { stream: 1 });
        let broken = query(LeaseOp::Shorten { stream: 1, remaining_ms: 600, silent: None });
        let deferred = DeferredRenewals::default();

        deferred.add(10, renewal);
        assert_eq!(deferred.take_before(40, vec![broken]), [LeaseQuery { waited_ms: 30, ..renewal }, broken]);
        assert_eq!(deferred.take_before(200, Vec::new()), []);
    }

    #[test]
    fn the_wait_neither_prolongs_nor_revives_a_lease() {
        let id = LeaseId(7);
        let renewal = LeaseQuery { token: RequestToken(1), id, op: LeaseOp::Renew { stream: 0 }, waited_ms: 100 };
        let mut expiry = Expiry::new();
        expiry.promote(std::iter::empty(), 0, 0, 0);
        expiry.granted(id, Grant { index: LogIndex(1), ttl_ms: 10_000 }, 0);

        for now_ms in [3_100, 13_050] {
            renewal.execute(&mut expiry, now_ms);
            assert_eq!(expiry.next_due_ms(), Some(13_000));
        }
    }

    #[test]
    fn batches_fall_in_with_heartbeats() {
        let mut timer = BatchTimer::new(1_000);
        let steps = (0..1_000).step_by(10);
        let batches: Vec<_> = steps.filter(|now_ms| timer.take_due(*now_ms, now_ms % 100 == 70)).collect();
        assert_eq!(batches, [130, 260, 370, 470, 570, 670, 770, 870, 970]);
    }
}

//! Tracks a session's waiter IDs and pending lock releases.
//!
//! IDs are reused because many distinct deleted keys would slow reads of the queue. An ID is reused only when no
//! in-flight request can refer to it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_proto::conclave::v1::ReleaseRequest;

/// How many retired keys are checked, and for how long. A key that reappears later stays until the session ends.
const MAX_RETIRED: usize = 64;
const RETIRED_FOR: Duration = Duration::from_secs(15 * 60);

/// A pending release.
#[derive(Debug)]
pub(crate) struct PendingRelease {
    pub(crate) request: ReleaseRequest,
    /// The waiter ID, if it can be reused afterwards.
    pub(crate) number: Option<u64>,
}

/// A session's waiter IDs. `free` excludes those in use or retired.
#[derive(Debug, Default)]
pub(crate) struct WaiterIds {
    /// The highest ID ever allocated.
    last: u64,
    free: BTreeSet<u64>,
    pending_releases: Vec<PendingRelease>,
    /// The keys of the locks that are held, by token.
    pub(crate) held: BTreeMap<i64, Bytes>,
    retired: VecDeque<(Bytes, Instant)>,
}

impl WaiterIds {
    /// Notes a released key that a delayed request could create again. Its number is never reused.
    pub(crate) fn retire(&mut self, key: Bytes) {
        if self.retired.len() == MAX_RETIRED {
            self.retired.pop_front();
        }
        self.retired.push_back((key, Instant::now()));
    }

    /// The keys to check, each with its expected create revision, or `None` if it should be absent.
    pub(super) fn expected(&mut self) -> Vec<(Bytes, Option<i64>)> {
        self.retired.retain(|(_, since)| since.elapsed() < RETIRED_FOR);
        let held = self.held.iter().map(|(token, key)| (key.clone(), Some(*token)));
        held.chain(self.retired.iter().map(|(key, _)| (key.clone(), None))).collect()
    }

    /// Allocates an ID, starting at 1.
    pub(crate) fn take(&mut self) -> u64 {
        self.free.pop_first().unwrap_or_else(|| {
            self.last += 1;
            self.last
        })
    }

    /// Frees an ID. `None` stands for one that must not be reused.
    pub(crate) fn release(&mut self, id: Option<u64>) {
        self.free.extend(id);
    }

    /// Queues a release for the next request.
    pub(crate) fn leave(&mut self, release: PendingRelease) {
        self.pending_releases.push(release);
    }

    /// Takes up to `max` pending releases.
    pub(crate) fn take_pending_releases(&mut self, max: usize) -> Vec<PendingRelease> {
        self.pending_releases.split_off(self.pending_releases.len().saturating_sub(max))
    }
}

#[cfg(test)]
mod tests {
    use super::WaiterIds;

    #[test]
    fn only_released_numbers_are_reused() {
        let mut waiter_ids = WaiterIds::default();
        assert_eq!([(); 3].map(|()| waiter_ids.take()), [1, 2, 3]);
        waiter_ids.release(Some(2));
        waiter_ids.release(None);
        assert_eq!([(); 2].map(|()| waiter_ids.take()), [2, 4]);
    }
}

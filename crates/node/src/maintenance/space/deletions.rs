//! Keeps deletions from filling the disk.
//!
//! Deleting a key copies its value into the history, so one short entry can nearly double the store. Apply cannot
//! refuse a committed entry, and reserving that much would halve the capacity of a disk. So the proposer measures each
//! deletion first. A client's is rejected if it does not fit, and the expiry of a lease is postponed.
//!
//! Nothing is measured while there is space to delete the whole store, which is the usual case.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use conclave_state::{
    alarm::{self, Alarm},
    error::Error,
};
use conclave_storage::{
    engine::Engine,
    sync::lock,
    types::{LeaseId, LogIndex, Term},
};
use conclave_wire::conclave::raft::v1::{LeaseExpire, command::Kind};

use super::{
    deletion_size::{Target, measure, targets},
    floors::Floors,
};
use crate::{
    handle::Handle,
    runtime::{event::Event, queue::Queue, shared::Shared},
};

/// Deleting every key writes at most this multiple of the store's size. Keys without values come closest.
const MAX_GROWTH_FACTOR: u64 = 6;
/// A deletion up to this size is *small*. This much is always allowed, so that locks can still be released.
const SMALL_BYTES: u64 = 64 << 10;
/// The shortest period of [`Allowance::admitted`]. It leaves time for a commit.
const PERIOD_MS: u64 = 1_000;
/// The lessor offers a dropped expiry again.
const MAX_QUEUED_EXPIRIES: usize = 256;
/// The lifetime of a [`StoreSample`] on an idle member, whose store still changes through flushes and rewrites.
const SAMPLE_LIFETIME_MS: u64 = 5_000;

pub(crate) struct Deletions {
    needs_measuring: AtomicBool,
    allowance: Mutex<Allowance>,
    /// Held while a client's large deletion is measured, which takes a thread.
    large_turn: tokio::sync::Mutex<()>,
    /// Expiries for the space monitor to measure, which could take too long for the Raft thread.
    pub(crate) expiries: Queue<(Term, LeaseExpire)>,
}

#[derive(Clone, Copy, Default)]
struct Allowance {
    small_bytes: u64,
    large_bytes: u64,
    store: StoreSample,
    /// The bytes admitted in each of the last periods, newest first. The free space may not reflect them yet.
    admitted: [u64; 3],
    /// The current period ends once this time has passed and this index is applied.
    period_end: (u64, LogIndex),
}

impl Allowance {
    fn try_take(&mut self, bytes: u64) -> bool {
        let limit = if bytes <= SMALL_BYTES { self.small_bytes } else { self.large_bytes };
        let fits = bytes == 0 || self.admitted.iter().sum::<u64>() + bytes <= limit;
        if fits {
            self.admitted[0] += bytes;
        }
        fits
    }
}

/// What the allowance needs to know about the store. Reading it at every poll would take an eighth of an idle member's
/// CPU time.
#[derive(Clone, Copy, Default)]
struct StoreSample {
    bytes: u64,
    is_majority_low: bool,
    applied: LogIndex,
    expires_ms: u64,
}

impl StoreSample {
    fn is_current(self, applied: LogIndex, now_ms: u64) -> bool {
        applied == self.applied && now_ms < self.expires_ms
    }
}

impl Deletions {
    pub(crate) fn new() -> Self {
        Self {
            needs_measuring: AtomicBool::new(false),
            allowance: Mutex::default(),
            large_turn: tokio::sync::Mutex::default(),
            expiries: Queue::new(),
        }
    }

    pub(crate) fn needs_measuring(&self) -> bool {
        self.needs_measuring.load(Relaxed)
    }

    /// The leases that fit return to the Raft stage as [`Event::ExpiryAdmitted`].
    pub(crate) fn queue_expiry(&self, term: Term, expired: LeaseExpire) {
        self.expiries.offer((term, expired), MAX_QUEUED_EXPIRIES);
    }
}

impl Shared {
    /// Derives the allowance for deletions from the latest free space.
    pub(crate) fn update_deletion_allowance(&self, engine: &Engine) {
        let space = self.space.read();
        // A file system that reports no size never fills.
        if space.total == 0 {
            return;
        }

        let floors = Floors::of(space.total);
        let store = self.sample_store(engine);
        // The other voters apply the deletion too, however much space this member has.
        let free = if store.is_majority_low { space.free.min(floors.low) } else { space.free };

        let mut allowance = lock(&self.deletions.allowance);
        allowance.store = store;
        allowance.large_bytes = floors.large_deletion_limit(free);
        // Like puts, small deletions continue while a majority has space.
        let limits_small = store.is_majority_low || !space.is_low;
        allowance.small_bytes =
            if limits_small { floors.small_deletion_limit(free).max(SMALL_BYTES) } else { u64::MAX };
        self.deletions.needs_measuring.store(store.bytes * MAX_GROWTH_FACTOR > allowance.large_bytes, Relaxed);

        let (end_ms, end_index) = allowance.period_end;
        if self.now_ms() >= end_ms && self.applied() >= end_index {
            allowance.admitted.rotate_right(1);
            allowance.admitted[0] = 0;
            allowance.period_end = (self.now_ms() + PERIOD_MS, self.status().committed);
        }
    }

    /// Reuses the last sample while the member is idle and has space to delete the whole store.
    fn sample_store(&self, engine: &Engine) -> StoreSample {
        // Unlike `self.applied()`, the published index also advances within a long batch.
        let published = self.published.load_full();
        let now_ms = self.now_ms();
        let last = lock(&self.deletions.allowance).store;
        if last.is_current(published.applied, now_ms) && !self.deletions.needs_measuring() {
            return last;
        }

        StoreSample {
            bytes: engine.logical_bytes(),
            is_majority_low: alarm::all(&published.view).contains(&Alarm::DISKS_FULL),
            applied: published.applied,
            expires_ms: now_ms + SAMPLE_LIFETIME_MS,
        }
    }

    /// Takes the allowance for deleting `targets`, if there is enough. Reads all their keys.
    fn try_admit_deletion(&self, targets: &[Target]) -> bool {
        let Allowance { store, large_bytes, .. } = *lock(&self.deletions.allowance);
        let bytes = measure(&self.published.load_full().view, targets, store.bytes, large_bytes.max(SMALL_BYTES));
        bytes.is_some_and(|bytes| lock(&self.deletions.allowance).try_take(bytes))
    }

    /// Has the Raft stage expire the leases whose keys fit. The lessor offers the others again after a few seconds.
    pub(super) fn admit_expiry(&self, term: Term, expired: LeaseExpire) {
        let (leases, postponed): (Vec<_>, Vec<_>) =
            expired.leases.into_iter().partition(|lease| self.try_admit_deletion(&[Target::Lease(LeaseId(lease.id))]));
        if let Some(first) = postponed.first() {
            let lease = format!("{:x}", first.id);
            tracing::warn!(target: "conclave", lease, leases = postponed.len(), "postponed lease expiry for lack of disk space");
        }
        if !leases.is_empty() {
            self.raft_events.push(Event::ExpiryAdmitted(term, LeaseExpire { leases }));
        }
    }
}

impl Handle {
    /// Rejects a command whose deletions do not fit on the disk.
    pub(crate) async fn check_deletions(&self, command: &Kind) -> Result<(), Error> {
        let targets = targets(command);
        if targets.is_empty() {
            return Ok(());
        }

        let small = self.read_view().view.with_bounded_scans(|view| measure(&view, &targets, u64::MAX, SMALL_BYTES));
        let fits = match small.flatten() {
            Some(bytes) => lock(&self.shared.deletions.allowance).try_take(bytes),
            None => self.try_admit_large_deletion(targets).await?,
        };
        if fits { Ok(()) } else { Err(Error::NoSpaceToDelete) }
    }

    async fn try_admit_large_deletion(&self, targets: Vec<Target>) -> Result<bool, Error> {
        let started = Instant::now();
        // Deletions that other members have admitted show in the free space only once they are applied here.
        self.linearizable().await?;

        let _turn = self.shared.deletions.large_turn.lock().await;
        let shared = Arc::clone(&self.shared);
        let fits = tokio::task::spawn_blocking(move || shared.try_admit_deletion(&targets)).await;
        if self.may_be_overtaken(started.elapsed()) {
            return Err(Error::NoLeader);
        }
        fits.map_err(|_| Error::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_share_the_allowance_and_large_ones_leave_some_for_small_ones() {
        let mut allowance =
            Allowance { large_bytes: 10 * SMALL_BYTES, small_bytes: 11 * SMALL_BYTES, ..Allowance::default() };
        let admitted = [6, 6, 4, 1, 1, 0].map(|size| allowance.try_take(size * SMALL_BYTES));
        assert_eq!(admitted, [true, false, true, true, false, true]);
    }

    #[test]
    fn a_sample_is_current_until_an_entry_is_applied_or_it_expires() {
        assert!(!StoreSample::default().is_current(LogIndex(0), 0), "the first poll reads the store");

        let sample = StoreSample { applied: LogIndex(7), expires_ms: 100, ..StoreSample::default() };
        assert!(sample.is_current(LogIndex(7), 99));
        assert!(!sample.is_current(LogIndex(8), 99));
        assert!(!sample.is_current(LogIndex(7), 100));
    }
}

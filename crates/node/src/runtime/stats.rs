//! A member's raw statistics. The metrics endpoint exports them under etcd's names.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use conclave_state::{session::SessionLoad, watch::HubStats};
use conclave_storage::{sync::lock, types::MemberId};

/// Upper bounds of the buckets, in microseconds: etcd's for its sync and commit histograms, 1 ms doubled 13 times.
pub const BUCKETS_US: [u64; BOUNDS] = doubling_from(1_000);
const BOUNDS: usize = 14;

/// A histogram of durations, with etcd's buckets.
#[derive(Debug, Default)]
pub struct Histogram {
    /// Not cumulative; the last one has no upper bound.
    counts: [AtomicU64; BOUNDS + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    pub(crate) fn record(&self, elapsed: Duration) {
        let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.counts[BUCKETS_US.partition_point(|bound| *bound < us)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(us, Relaxed);
    }

    /// Counts by bucket (the last above all bounds), not cumulative, and the sum in microseconds.
    #[must_use]
    pub fn read(&self) -> ([u64; BOUNDS + 1], u64) {
        (std::array::from_fn(|index| self.counts[index].load(Relaxed)), self.sum_us.load(Relaxed))
    }
}

/// A member's statistics. Fields are counters unless their name or comment describes a gauge.
#[derive(Debug, Default)]
pub struct Stats {
    pub proposals_failed: AtomicU64,
    /// Expensive writes that have left the queue in which their clients take turns.
    pub write_turns: AtomicU64,
    /// Current number of writes in that queue.
    pub writes_waiting: AtomicU64,
    pub leader_changes: AtomicU64,
    pub zookeeper_sessions_expired: AtomicU64,
    /// Durations of Raft log syncs.
    pub log_syncs: Histogram,
    pub log_entries: AtomicU64,
    pub log_bytes: AtomicU64,
    /// Durations of applying one batch of committed entries.
    pub applies: Histogram,
    pub applied_entries: AtomicU64,
    pub applied: crate::stages::apply_stats::ApplyStats,
    pub slow_applies: AtomicU64,
    pub snapshots_installed: AtomicU64,
    /// Entries whose apply results matched a majority's.
    pub entries_compared: AtomicU64,
    /// A *scrub* reads the stored data in the background to find corruption.
    pub scrubs: AtomicU64,
    /// 1 if the last scrub found damage.
    pub damaged: AtomicU64,
    /// Times that this member began a leadership transfer because its disk was much slower than its peers'.
    pub slow_disk_transfers: AtomicU64,
    pub reads_confirmed: AtomicU64,
    pub flushes: Histogram,
    /// Current number of leases.
    pub leases: AtomicU64,
    pub leases_expired: AtomicU64,
    pub(crate) session_load: Mutex<SessionLoad>,
    /// New sessions that this member turned away because it was full.
    pub sessions_refused: AtomicU64,
    pub messages_dropped: AtomicU64,
    traffic: RwLock<BTreeMap<MemberId, Arc<Traffic>>>,
    /// Peer messages rejected as invalid.
    pub messages_rejected: AtomicU64,
    /// Times that reads timed out waiting for a leader's confirmation.
    pub slow_reads: AtomicU64,
    pub late_heartbeats: AtomicU64,
    /// The watch hub's statistics, once it runs.
    pub watching: OnceLock<Arc<HubStats>>,
}

/// Upper bounds of the buckets of round trips, in microseconds: etcd's, 0.1 ms doubled 15 times.
pub const ROUND_TRIPS_US: [u64; ROUND_TRIP_BOUNDS] = doubling_from(100);
const ROUND_TRIP_BOUNDS: usize = 16;

const fn doubling_from<const N: usize>(first: u64) -> [u64; N] {
    let mut bounds = [first; N];
    let mut index = 1;
    while index < N {
        bounds[index] = bounds[index - 1] * 2;
        index += 1;
    }
    bounds
}

/// Network statistics for one peer. Fields are counters unless their name or comment describes a gauge.
#[derive(Debug, Default)]
pub struct Traffic {
    pub sent_bytes: AtomicU64,
    pub received_bytes: AtomicU64,
    /// Messages that were dropped instead of sent.
    pub send_failures: AtomicU64,
    /// Incoming connections closed because of invalid input.
    pub receive_failures: AtomicU64,
    /// Lanes that are connected now. A *lane* is one of the two connections to a peer: for control messages or entries.
    pub connected: AtomicU64,
    /// Lanes whose connection ended.
    pub disconnects: AtomicU64,
    /// Since when the control lane has been connected without a break.
    connected_since: Mutex<Option<Instant>>,
    round_trips: [AtomicU64; ROUND_TRIP_BOUNDS + 1],
    round_trip_sum_us: AtomicU64,
}

impl Traffic {
    pub(crate) fn set_connected(&self, connected: bool) {
        *lock(&self.connected_since) = connected.then(Instant::now);
    }

    /// Returns how long the peer has been continuously connected, or `None` if it is disconnected.
    #[must_use]
    pub fn connected_for(&self) -> Option<Duration> {
        lock(&self.connected_since).map(|since| since.elapsed())
    }

    /// Records a ping's round-trip time.
    pub fn round_trip(&self, elapsed: Duration) {
        let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.round_trips[ROUND_TRIPS_US.partition_point(|bound| *bound < us)].fetch_add(1, Relaxed);
        self.round_trip_sum_us.fetch_add(us, Relaxed);
    }

    /// As [`Histogram::read`].
    #[must_use]
    pub fn round_trips(&self) -> ([u64; ROUND_TRIP_BOUNDS + 1], u64) {
        (std::array::from_fn(|index| self.round_trips[index].load(Relaxed)), self.round_trip_sum_us.load(Relaxed))
    }
}

impl Stats {
    pub fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Relaxed);
    }

    /// Returns the statistics for one peer.
    pub(crate) fn traffic_with(&self, member: MemberId) -> Arc<Traffic> {
        Arc::clone(self.traffic.write().unwrap_or_else(PoisonError::into_inner).entry(member).or_default())
    }

    /// Returns the statistics for each peer.
    #[must_use]
    pub fn traffic(&self) -> Vec<(MemberId, Arc<Traffic>)> {
        let traffic = self.traffic.read().unwrap_or_else(PoisonError::into_inner);
        traffic.iter().map(|(member, traffic)| (*member, Arc::clone(traffic))).collect()
    }
}

//! The reclaim thread, which flushes the state and frees unneeded space in the background.
//!
//! - It flushes when the log above the flushed applied index exceeds [`FLUSH_LOG_BYTES`] or a configured entry count.
//!   This bounds replay at restart, even if the log holds only failed transactions.
//! - It flushes soon after a compaction, then drops history and rewrites the remainder at a configurable rate
//!   ([`crate::maintenance::history`]). Only history below the *durable* compacted revision may be dropped, because a crash reverts
//!   the store to its last flush but does not restore deleted files.
//! - On a leader, it flushes shortly before a mass lease expiry. That fills most of the memtables, and a flush during
//!   it would leave no core for clients.
//! - It truncates the log below the flushed index, except for entries that followers may need.
//! - When the quota is *tight* (nearly used up), it rewrites the parts of the store that hold enough garbage. It
//!   rewrites the whole store on `Defragment`, and when the quota is exhausted. This runs in chunks, interleaved with
//!   the other work.
//!
//! A *compaction* is etcd's: it discards old revisions. Their large values are deleted afterwards in several steps, the
//! *release*. A *rewrite* is the engine's compaction of its files, and a *full compaction* is a rewrite of all of them.
//!
//! The thread drops history without waiting for historical reads or lagging watchers. Those readers detect the loss
//! themselves, by checking the compacted revision before and after reading.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_replica::log::{LogOptions, LogReader};
use conclave_state::{
    mvcc,
    state::{Point, State},
};
use conclave_storage::{
    engine::{CompactionRange, Engine, MetaKey},
    fs::LogIo,
    mutants::{self, Mutant},
    types::{LogIndex, Revision},
};

use super::log::TruncationIndex;
use crate::{
    maintenance::history::{ReclaimThrottle, ReclaimWork},
    runtime::shared::Shared,
};

/// Maximum log bytes that a restart replays, apart from writes that arrive during the flush.
const FLUSH_LOG_BYTES: u64 = 64 << 20;
/// Entries below the flushed index that are kept for followers which are a little behind: etcd's
/// `SnapshotCatchUpEntries`.
const KEEP_ENTRIES: u64 = 5_000;
/// Poll interval for the log's length.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before flushing after a compaction, so that nearby compactions share a flush. As in etcd, space must be freed
/// within a minute.
const COMPACTION_FLUSH_DELAY: Duration = Duration::from_secs(2);

/// A release of large values that has not advanced for this long, as without a leader, no longer delays other work.
const RELEASE_STALL: Duration = Duration::from_secs(5);

pub(crate) struct Reclaim<Io: LogIo> {
    shared: Arc<Shared>,
    engine: Engine,
    reader: LogReader<Io>,
    truncate_below: Arc<TruncationIndex>,
    keep: KeepLog,
    /// The rate-limited rewrite of the files that still hold dropped history. It is separate from `rewrite`.
    history: ReclaimWork,
    /// The newest compaction that is known.
    compacted: Option<Revision>,
    /// Since when a compaction, or progress of its release, has waited for a flush.
    flush_wanted_since: Option<Instant>,
    /// The position of an unfinished release of large values, and when it was first seen.
    release: Option<(Bytes, Instant)>,
    /// History below this is dropped.
    dropped: Revision,
    /// Whether disk space was low at the last poll.
    was_low_on_space: bool,
    /// Whether many leases were about to expire at the last poll.
    mass_expiry_was_due: bool,
    rewrite: Rewrite,
}

/// The state of the rewrites that free space below the quota, or on request.
#[derive(Debug, Default)]
struct Rewrite {
    /// Number of the latest request for a full compaction.
    requested: u64,
    in_progress: Option<RunningRewrite>,
    /// The number of the last completed request.
    done: u64,
    /// The store's smallest size since the last rewrite.
    smallest_size: u64,
    /// Whether history was compacted since the last rewrite began.
    compacted: bool,
}

#[derive(Debug)]
struct RunningRewrite {
    remaining: Vec<CompactionRange>,
    /// For a full compaction, the last request that it satisfies.
    request: Option<u64>,
}

impl<Io: LogIo> Reclaim<Io> {
    pub(crate) fn new(
        shared: Arc<Shared>,
        engine: Engine,
        reader: LogReader<Io>,
        truncate_below: Arc<TruncationIndex>,
        keep: KeepLog,
        throttle: ReclaimThrottle,
    ) -> Self {
        Self {
            history: ReclaimWork::new(&engine, throttle),
            shared,
            engine,
            reader,
            truncate_below,
            keep,
            compacted: None,
            flush_wanted_since: None,
            release: None,
            dropped: Revision::NEVER,
            was_low_on_space: false,
            mass_expiry_was_due: false,
            rewrite: Rewrite::default(),
        }
    }

    /// Runs until stopped.
    pub(crate) fn run(mut self) {
        self.resume();
        loop {
            let history = self.history.next_delay(self.shared.host.now()).unwrap_or(POLL_INTERVAL);
            let wait = if self.rewrite.in_progress.is_some() { Duration::ZERO } else { history.min(POLL_INTERVAL) };
            // The wait ends early for a compaction or a request other than the ones that this thread already knows.
            if self.shared.reclaim.wait(wait, self.compacted, self.rewrite.requested).stop {
                return;
            }
            self.step();
        }
    }

    /// Drops the history and the log that the previous process flushed but did not get to drop.
    pub(crate) fn resume(&mut self) {
        self.drop_flushed_data();
    }

    /// Flushes if that is due, and does one bounded part of the remaining work.
    pub(crate) fn step(&mut self) {
        let signal = self.shared.reclaim.read();
        let now = self.shared.host.now();
        self.rewrite.requested = signal.requested;
        if signal.compacted != self.compacted {
            self.compacted = signal.compacted;
            self.rewrite.compacted = true;
            self.flush_wanted_since.get_or_insert(now);
        }

        let releasing = self.poll_release(now);
        if self.poll_flush_due(now, releasing) {
            self.flush_wanted_since = None;
            let started = self.shared.host.now();
            self.engine.flush();
            self.shared.stats.flushes.record(self.shared.host.now() - started);
        }

        let hurry = self.was_low_on_space || self.shared.quota.is_tight();
        self.history.step(&self.engine, &self.shared.throttle, self.shared.host.now(), hurry);
        // The engine flushes by itself too, when its buffers are full.
        self.drop_flushed_data();
        // A running rewrite continues during a release, but a new one waits until the release ends.
        if !releasing || self.rewrite.in_progress.is_some() {
            self.step_rewrite();
        }
        self.shared.quota.set_measured(self.engine.logical_bytes());
    }

    /// Returns whether to flush now. Low space and a coming mass expiry each cause one flush, when they begin.
    fn poll_flush_due(&mut self, now: Instant, releasing: bool) -> bool {
        let compaction_due =
            !releasing && self.flush_wanted_since.is_some_and(|since| now - since >= COMPACTION_FLUSH_DELAY);

        // A flush allows log truncation, and reduces the space that a later flush needs.
        let is_low_on_space = self.shared.space.is_low();
        let space_became_low = is_low_on_space && !self.was_low_on_space;
        self.was_low_on_space = is_low_on_space;

        let mass_expiry_is_due = self.shared.lessor.many_expire_soon(self.shared.now_ms());
        let needs_empty_memtables = mass_expiry_is_due && !self.mass_expiry_was_due && !is_low_on_space;
        self.mass_expiry_was_due = mass_expiry_is_due;

        let (flushed, _) = State::persisted(&self.engine);
        let unflushed = self.shared.applied().0.saturating_sub(flushed.0);
        let log_is_long =
            self.reader.bytes_from(flushed.next()) >= FLUSH_LOG_BYTES || unflushed >= self.keep.flush_entries;

        compaction_due || space_became_low || needs_empty_memtables || log_is_long
    }

    /// Returns whether the large values of a compaction are still being deleted. Rewriting files now would miss them.
    fn poll_release(&mut self, now: Instant) -> bool {
        let position = mvcc::pending_release(&self.shared.published.load().view);
        if position.as_ref() != self.release.as_ref().map(|(seen, _)| seen) {
            self.release = position.map(|position| (position, now));
            self.flush_wanted_since.get_or_insert(now);
        }
        self.release.as_ref().is_some_and(|(_, since)| now - *since < RELEASE_STALL)
    }

    /// Runs the next chunk of a rewrite, or starts a rewrite if one is due.
    ///
    /// A rewrite is due on request. It is also due if the quota is *tight* (nearly used up), and the store may have new
    /// garbage: since the last rewrite, history was compacted or the store has grown by `quota.step()` bytes.
    fn step_rewrite(&mut self) {
        if let Some(running) = &mut self.rewrite.in_progress
            && let Some(chunk) = running.remaining.pop()
        {
            return self.engine.compact(&chunk);
        }

        let quota = &self.shared.quota;
        // There is nothing to finish or start. Once the quota becomes tight, the whole size will count as growth.
        if self.rewrite.in_progress.is_none() && self.rewrite.requested == self.rewrite.done && !quota.is_tight() {
            self.rewrite.smallest_size = 0;
            return;
        }

        let size = self.engine.logical_bytes();
        quota.set_measured(size);
        // A rewrite without remaining chunks has finished.
        if let Some(RunningRewrite { request, .. }) = self.rewrite.in_progress.take() {
            self.rewrite.smallest_size = size;
            if let Some(request) = request {
                self.rewrite.done = request;
                quota.finish_full_compaction();
                self.shared.reclaim.finish_full_compaction(request);
                tracing::info!(target: "conclave", bytes = size, "compacted the whole store");
            }
        }

        self.rewrite.smallest_size = self.rewrite.smallest_size.min(size);
        let growth = size - self.rewrite.smallest_size;
        let may_have_new_garbage = self.rewrite.compacted || growth >= quota.step();
        // A rewrite uses space before it frees any, so with low disk space it runs only on request.
        let is_automatic = quota.is_tight() && !self.was_low_on_space && may_have_new_garbage;
        let is_requested = self.rewrite.requested > self.rewrite.done;
        if is_requested || is_automatic {
            // A partial rewrite relies on estimates, which can miss garbage. So it is not used once the alarm has
            // stopped writes.
            let is_full = is_requested || self.shared.has_space_alarm();
            self.begin_rewrite(is_full);
        }
    }

    fn begin_rewrite(&mut self, is_full: bool) {
        self.rewrite.compacted = false;
        if is_full {
            // Tell the quota before flushing, because the rewrite may miss writes that arrive during the flush.
            self.shared.quota.begin_full_compaction(self.engine.logical_bytes());
        }

        // Delete obsolete history files first, so that the chunks need not read them.
        self.engine.flush();
        self.drop_flushed_data();

        let quota = &self.shared.quota;
        self.rewrite.in_progress = Some(if is_full {
            self.history.cancel();
            RunningRewrite { remaining: self.engine.compaction_ranges(), request: Some(self.rewrite.requested) }
        } else {
            let remaining = self.engine.ranges_with_garbage(&|bytes| quota.garbage_worth_rewriting(bytes));
            RunningRewrite { remaining, request: None }
        });
    }

    /// Drops the history and the log that the last flush made unnecessary, except what snapshots and followers need.
    fn drop_flushed_data(&mut self) {
        let keep = if self.was_low_on_space { self.keep.on_a_full_disk() } else { self.keep };
        let snapshots = &self.shared.snapshots;
        let rewrite_remainder = |floor| self.history.plan(&self.engine, floor);
        // The floor is the revision below which history is dropped. `Revision::NEVER` drops nothing.
        let choose_floor = |compacted| {
            // The hash of a compaction is computed lazily, from the history that is about to be dropped.
            self.shared.compaction_hashes.compute_all();
            // `rewrite_remainder` runs only once for each floor, and would miss large values that are deleted later. So
            // the floor stays until the end of the release is flushed, unless disk space is low. After that,
            // `snapshots.floor` still keeps the history that open snapshots and backups read.
            let is_releasing = !self.was_low_on_space && self.engine.persisted(MetaKey::Releasing).is_some();
            if is_releasing { Revision::NEVER } else { snapshots.floor(compacted) }
        };
        let flushed = drop_history(&self.engine, &choose_floor, &mut self.dropped, rewrite_remainder);

        let needed = NeededEntries { follower: self.shared.needed_from(), snapshot: snapshots.lowest_pinned_index() };
        let bytes_from = |index| self.reader.bytes_from(index);
        snapshots.set_urgent(keep.is_near_limit(flushed, needed.snapshot, bytes_from));
        self.truncate_below.set(keep.first_kept(flushed, needed, bytes_from));
    }
}

/// Drops history up to the flushed compacted revision, unless `dropped` has reached it. Returns the index below which
/// the log may be truncated: `keep_entries` below the flushed index.
///
/// Fault tests call this in place of the reclaim thread.
pub fn reclaim_history(engine: &Engine, keep_entries: u64, dropped: &mut Revision) -> LogIndex {
    let flushed = drop_history(engine, &|compacted| compacted, dropped, |floor| engine.rewrite_history(floor));
    LogIndex(flushed.0.saturating_sub(keep_entries))
}

/// Drops durably compacted history, up to the limit that `choose_floor` returns. Returns the flushed index.
fn drop_history(
    engine: &Engine,
    choose_floor: &dyn Fn(Revision) -> Revision,
    dropped: &mut Revision,
    rewrite_remainder: impl FnOnce(Revision),
) -> LogIndex {
    let (flushed, compacted) = State::persisted(engine);
    // Only the two mutants use this. They are defects planted for tests, which drop data before it is flushed.
    let unflushed = || Point::of_view(&engine.view()).map_or((flushed, compacted), |now| (now.index, now.compacted));

    let floor = choose_floor(if mutants::is(Mutant::HistoryGoesEarly) { unflushed().1 } else { compacted });
    if floor > *dropped {
        *dropped = floor;
        engine.drop_history(floor);
        rewrite_remainder(floor);
    }
    if mutants::is(Mutant::LogGoesEarly) { unflushed().0 } else { flushed }
}

/// The log entries that peers still need.
#[derive(Clone, Copy, Debug, Default)]
pub struct NeededEntries {
    /// The oldest entry that a live follower needs.
    pub follower: Option<LogIndex>,
    /// The lowest index among open snapshots and followers still catching up after one. The entries after it are
    /// needed.
    pub snapshot: Option<LogIndex>,
}

/// Log retention below the flushed index, and the flush threshold.
#[derive(Clone, Copy, Debug)]
pub struct KeepLog {
    /// Entries kept by default, for followers that return soon.
    pub entries: u64,
    /// Maximum entries kept for lagging followers.
    pub follower_entries: u64,
    /// Maximum bytes kept for any reason. A follower that lags further receives a snapshot.
    pub bytes: u64,
    /// Number of unflushed entries that triggers a flush.
    pub flush_entries: u64,
}

impl KeepLog {
    /// The defaults. `entries` is etcd's `SnapshotCatchUpEntries`. A follower can receive `follower_entries` of 1 KiB
    /// in ten seconds. `bytes` is four segments, the log allowed on an idle member beyond the part that a restart
    /// replays.
    pub const DEFAULT: Self =
        Self { entries: KEEP_ENTRIES, follower_entries: 100_000, bytes: 256 << 20, flush_entries: u64::MAX };

    /// Limits retention to one segment. Sending a snapshot is better than losing this member to a full disk.
    #[must_use]
    fn on_a_full_disk(self) -> Self {
        Self { bytes: self.bytes.min(LogOptions::SEGMENT_BYTES), ..self }
    }

    /// Returns whether the flushed entries after a snapshot take more than half of `bytes`. Sending the snapshot is
    /// then urgent: beyond `bytes`, these entries are truncated, and the follower would need another snapshot.
    fn is_near_limit(
        &self,
        flushed: LogIndex,
        snapshot_index: Option<LogIndex>,
        bytes_from: impl Fn(LogIndex) -> u64,
    ) -> bool {
        let retained_bytes =
            |snapshot_index: LogIndex| bytes_from(snapshot_index.next()).saturating_sub(bytes_from(flushed.next()));
        snapshot_index.is_some_and(|snapshot_index| retained_bytes(snapshot_index) > self.bytes / 2)
    }

    /// Returns the index below which the log may be truncated. `bytes_from` gives the log's size from an index on.
    ///
    /// Three ranges of flushed entries are worth keeping: the last `entries`, those that a follower needs (at most
    /// `follower_entries`), and those after a snapshot. The longest is kept, as far as it fits in `bytes`.
    #[must_use]
    pub fn first_kept(
        &self,
        flushed: LogIndex,
        needed: NeededEntries,
        bytes_from: impl Fn(LogIndex) -> u64,
    ) -> LogIndex {
        let before_flushed = |entries: u64| LogIndex(flushed.0.saturating_sub(entries));
        let follower = needed.follower.map(|index| index.max(before_flushed(self.follower_entries)));
        let snapshot_index = needed.snapshot.map(LogIndex::next);
        let wanted = [follower, snapshot_index].into_iter().flatten().fold(before_flushed(self.entries), LogIndex::min);

        let unflushed_bytes = bytes_from(flushed.next());
        // Search for the lowest index from which the flushed entries fit the byte limit.
        let mut low = wanted.0;
        let mut high = flushed.next().0;
        while low < high {
            let middle = low + (high - low) / 2;
            if bytes_from(LogIndex(middle)).saturating_sub(unflushed_bytes) <= self.bytes {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        LogIndex(low.min(flushed.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: KeepLog = KeepLog { entries: 10, follower_entries: 100, bytes: 5_000, flush_entries: u64::MAX };

    /// A log of 500 entries of 20 bytes.
    fn from(flushed: u64, follower: Option<u64>, snapshot: Option<u64>) -> u64 {
        let bytes_from = |index: LogIndex| 20 * (501 - index.0.min(501));
        let needed = NeededEntries { follower: follower.map(LogIndex), snapshot: snapshot.map(LogIndex) };
        KEEP.first_kept(LogIndex(flushed), needed, bytes_from).0
    }

    #[test]
    fn a_snapshot_becomes_urgent_before_log_truncation_overtakes_it() {
        let bytes_from = |index: LogIndex| 20 * (501 - index.0.min(501));
        let near_limit = |snapshot: Option<u64>| KEEP.is_near_limit(LogIndex(400), snapshot.map(LogIndex), bytes_from);
        assert!(!near_limit(None) && !near_limit(Some(450)) && !near_limit(Some(275)) && near_limit(Some(274)));
    }

    #[test]
    fn the_log_is_retained_for_followers_within_limits() {
        assert_eq!(from(400, None, None), 390);
        assert_eq!(from(400, Some(398), None), 390, "a follower that is nearly there");
        assert_eq!(from(400, Some(330), None), 330, "one that trails");
        assert_eq!(from(400, Some(3), None), 300, "one that trails too far");
        assert_eq!(
            from(400, Some(330), Some(250)),
            251,
            "a follower that installs a snapshot needs the entries after it"
        );
        assert_eq!(from(400, None, Some(399)), 390);
        assert_eq!(from(400, None, Some(50)), 151, "bytes win: 250 entries of 20");
        assert_eq!((from(0, None, None), from(5, Some(1), None)), (0, 0));
        let large = |index: LogIndex| 20_000 * (501 - index.0.min(501));
        assert_eq!(KEEP.first_kept(LogIndex(400), NeededEntries::default(), large).0, 400, "over large entries too");
    }
}

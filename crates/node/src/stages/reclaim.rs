//! The reclaim thread, which flushes the state and frees unneeded space in the background.
//!
//! A *compaction* is etcd's: it discards old revisions. Their large values are deleted afterwards in several steps, the
//! *release*. A *rewrite* is the engine's compaction of its files, and a *full compaction* is a rewrite of all of them.
//!
//! The thread has these jobs:
//!
//! - It flushes when the log above the flushed applied index exceeds [`flush_log_bytes`] or a configured entry count.
//!   This bounds replay at restart, even if the log holds only failed transactions, and a small store's memtables.
//! - It flushes soon after a compaction, then drops history and rewrites the remainder at a configurable rate
//!   ([`crate::maintenance::history`]). Only history below the *durable* compacted revision may be dropped, because a crash reverts
//!   the store to its last flush but does not restore deleted files.
//! - On a leader, it flushes shortly before a mass lease expiry. The expiry fills most of the memtables, and a flush in
//!   the middle of it would leave no core for clients.
//! - It truncates the log below the flushed index, except for entries that followers may need (`log_retention`).
//! - When the quota is *tight* (nearly used up), it rewrites the parts of the store that hold enough garbage. It
//!   rewrites the whole store on `Defragment`, and when the quota is exhausted. This runs in chunks, interleaved with
//!   the other work.
//! - It has the oldest history compacted if removing the garbage leaves too little space (`quota_compactor`).
//!
//! The thread drops history without waiting for historical reads or lagging watchers. Those readers detect the loss
//! themselves, by checking the compacted revision before and after reading.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_replica::log::LogReader;
use conclave_state::{mvcc, state::State, znode::Tree};
use conclave_storage::{
    engine::{CompactionRange, Engine, MetaKey},
    fs::LogIo,
    types::{LogIndex, Revision},
};

use super::log::TruncationIndex;
use crate::{
    maintenance::{history::ReclaimWork, quota_compactor::QuotaCompactor},
    runtime::shared::Shared,
    startup::config::NodeConfig,
};

pub use super::log_retention::{KeepLog, NeededEntries};

/// Maximum log bytes that a restart replays, apart from writes that arrive during the flush.
const MAX_FLUSH_LOG_BYTES: u64 = 64 << 20;
/// Less is not worth the files and syncs of a flush.
const MIN_FLUSH_LOG_BYTES: u64 = 1 << 20;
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
    history_rewrite: ReclaimWork,
    /// The revision of the latest compaction that was signalled to this thread. It may not be flushed yet, so it serves
    /// only to notice a new compaction, and never decides which history is dropped.
    compacted: Option<Revision>,
    /// The latest compaction whose space a caller has waited for.
    awaited: Option<Revision>,
    /// Since when a compaction, or progress of its release, has waited for a flush.
    flush_wanted_since: Option<Instant>,
    /// The unfinished release of large values, if there is one.
    release: Option<ReleaseProgress>,
    /// History below this is dropped.
    dropped: Revision,
    /// The size of the store at the last poll.
    store_bytes: u64,
    /// Whether disk space was low at the last poll.
    is_low_on_space: bool,
    /// Whether many leases were about to expire at the last poll.
    mass_expiry_is_due: bool,
    rewrite: Rewrite,
    /// `None` if the member has a retention flag.
    quota_compactor: Option<QuotaCompactor<Io>>,
}

struct ReleaseProgress {
    /// How far the release has come, as stored. This thread only compares it, to tell progress from a stall.
    position: Bytes,
    /// When this thread first saw `position`.
    since: Instant,
}

/// The conditions that have begun since the previous step. Each calls for one flush, however long it lasts.
#[derive(Clone, Copy)]
struct NewConditions {
    low_space: bool,
    mass_expiry_due: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RewriteScope {
    WholeStore,
    RangesWithGarbage,
}

/// The state of the rewrites that free space below the quota, or on request.
///
/// Requests for a full compaction are numbered, and one is open while `requested` exceeds `done`. A full compaction
/// satisfies only the requests that were made before it began.
#[derive(Debug, Default)]
struct Rewrite {
    /// Number of the latest request for a full compaction.
    requested: u64,
    in_progress: Option<RunningRewrite>,
    /// The number of the last completed request.
    done: u64,
    /// The store's smallest size since the last rewrite, from which its growth is measured. It is reset to 0 while the
    /// quota is not tight, so that the whole size counts as growth once the quota becomes tight.
    smallest_size: u64,
    /// Whether history was compacted or dropped since the last rewrite began. A backup or snapshot can delay the drop
    /// until after the compaction's own rewrite, which then frees nothing.
    has_new_compaction: bool,
    /// The most bytes that the znodes have had, while the quota was tight, since the last full compaction began.
    most_znode_bytes: u64,
}

#[derive(Debug)]
struct RunningRewrite {
    /// Compacted from the last to the first. The RocksDB backend relies on this order: it resets its count of deleted
    /// large values at the first range of `val`, which it takes for the end of that family's rewrite.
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
        data_dir: Io,
        config: &NodeConfig,
    ) -> Self {
        let quota_compactor =
            config.compacts_near_quota.then(|| QuotaCompactor::new(data_dir, shared.identity.cluster));
        Self {
            history_rewrite: ReclaimWork::new(&engine, config.reclaim_throttle),
            store_bytes: engine.logical_bytes(),
            shared,
            engine,
            reader,
            truncate_below,
            keep: config.keep_log,
            compacted: None,
            awaited: None,
            flush_wanted_since: None,
            release: None,
            dropped: Revision::NEVER,
            is_low_on_space: false,
            mass_expiry_is_due: false,
            rewrite: Rewrite::default(),
            quota_compactor,
        }
    }

    /// Runs until stopped.
    pub(crate) fn run(mut self) {
        self.resume();
        loop {
            let next_delay = self.history_rewrite.next_delay(self.shared.host.now()).unwrap_or(POLL_INTERVAL);
            let has_awaited_chunks =
                self.history_rewrite.has_chunks() && self.awaited > self.shared.reclaim.read().reclaimed;
            let wait = if self.rewrite.in_progress.is_some() || has_awaited_chunks {
                Duration::ZERO
            } else {
                next_delay.min(POLL_INTERVAL)
            };
            // The wait ends early for a burst of writes, and for a compaction or request that this thread does not know.
            if self.shared.reclaim.wait(wait, self.compacted, self.awaited, self.rewrite.requested).stop {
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
        self.awaited = signal.awaited;
        if signal.compacted != self.compacted {
            self.compacted = signal.compacted;
            self.rewrite.has_new_compaction = true;
            self.flush_wanted_since.get_or_insert(now);
        }

        if let Some(compactor) = &mut self.quota_compactor {
            compactor.observe(&self.shared);
        }
        self.observe_release(now);
        let new_conditions = self.observe_conditions();
        if self.is_flush_due(now, new_conditions) {
            self.flush_wanted_since = None;
            let started = self.shared.host.now();
            self.engine.flush();
            self.shared.stats.flushes.record(self.shared.host.now() - started);
        }

        let lacks_space = self.quota_compactor.is_some() && self.shared.quota.bytes_to_free().is_some();
        let hurry =
            self.awaited > signal.reclaimed || self.is_low_on_space || self.shared.quota.is_tight() || lacks_space;
        self.history_rewrite.step(&self.engine, &self.shared.throttle, self.shared.host.now(), hurry);
        // The engine flushes by itself too, when its buffers are full.
        self.drop_flushed_data();
        // A running rewrite continues during a release, but a new one waits until the release ends.
        if !self.is_releasing(now) || self.rewrite.in_progress.is_some() {
            self.step_rewrite();
        }
        self.store_bytes = self.engine.logical_bytes();
        self.shared.quota.set_measured(self.store_bytes);

        // A full compaction takes over the chunks of `history_rewrite`.
        let is_rewriting_all = self.rewrite.in_progress.as_ref().is_some_and(|running| running.request.is_some());
        if !self.history_rewrite.has_chunks() && !is_rewriting_all {
            self.shared.reclaim.set_reclaimed(self.dropped);
        }
    }

    /// Updates `is_low_on_space` and `mass_expiry_is_due`.
    fn observe_conditions(&mut self) -> NewConditions {
        let had_low_space = self.is_low_on_space;
        let had_mass_expiry_due = self.mass_expiry_is_due;
        self.is_low_on_space = self.shared.space.is_low();
        self.mass_expiry_is_due = self.shared.lessor.many_expire_soon(self.shared.now_ms());
        NewConditions {
            low_space: self.is_low_on_space && !had_low_space,
            mass_expiry_due: self.mass_expiry_is_due && !had_mass_expiry_due,
        }
    }

    fn is_flush_due(&self, now: Instant, new_conditions: NewConditions) -> bool {
        let is_awaited = self.awaited > Some(self.dropped);
        let compaction_due = !self.is_releasing(now)
            && self.flush_wanted_since.is_some_and(|since| is_awaited || now - since >= COMPACTION_FLUSH_DELAY);
        // A flush allows log truncation, and reduces the space that a later flush needs.
        let space_became_low = new_conditions.low_space;
        let needs_empty_memtables = new_conditions.mass_expiry_due && !self.is_low_on_space;

        let (flushed, _) = State::persisted(&self.engine);
        let unflushed = self.shared.applied().0.saturating_sub(flushed.0);
        // A flush cannot cover the entries that are yet to be applied.
        let unapplied_bytes = self.reader.bytes_from(self.shared.applied().next());
        let unflushed_bytes = self.reader.bytes_from(flushed.next()).saturating_sub(unapplied_bytes);
        let log_is_long = unflushed_bytes >= flush_log_bytes(self.store_bytes) || unflushed >= self.keep.flush_entries;

        compaction_due || space_became_low || needs_empty_memtables || log_is_long
    }

    /// Records the progress of a release, which must then be flushed.
    fn observe_release(&mut self, now: Instant) {
        let position = mvcc::pending_release(&self.shared.published.load().view);
        if position.as_ref() != self.release.as_ref().map(|release| &release.position) {
            self.release = position.map(|position| ReleaseProgress { position, since: now });
            self.flush_wanted_since.get_or_insert(now);
        }
    }

    /// Returns whether the large values of a compaction are still being deleted. Rewriting files now would miss them.
    fn is_releasing(&self, now: Instant) -> bool {
        self.release.as_ref().is_some_and(|release| now - release.since < RELEASE_STALL)
    }

    /// Runs the next chunk of a rewrite. If none is left, finishes that rewrite and starts another if one is due.
    fn step_rewrite(&mut self) {
        if let Some(running) = &mut self.rewrite.in_progress
            && let Some(chunk) = running.remaining.pop()
        {
            self.engine.compact(&chunk);
            return;
        }

        let needs_compaction = self.needs_compaction();
        let quota = &self.shared.quota;
        let is_idle = self.rewrite.in_progress.is_none() && self.rewrite.requested == self.rewrite.done;
        if is_idle && !quota.is_tight() && !needs_compaction {
            self.rewrite.smallest_size = 0;
            return;
        }

        let size = self.engine.logical_bytes();
        quota.set_measured(size);
        let has_removed_garbage = self.rewrite.in_progress.is_some() && !self.rewrite.has_new_compaction;
        self.finish_rewrite(size);
        self.begin_rewrite_if_due(size);

        // History goes only if the store still lacks space without its garbage. A full disk allows no rewrite.
        if needs_compaction && let Some(compactor) = &mut self.quota_compactor {
            if has_removed_garbage || self.is_low_on_space {
                compactor.propose(&self.shared);
            } else if self.rewrite.in_progress.is_none() {
                self.begin_rewrite(RewriteScope::RangesWithGarbage);
            }
        }
    }

    /// Returns whether history should be compacted for the quota. That is unknown until the space of the last
    /// compaction has returned, which a backup can delay.
    fn needs_compaction(&mut self) -> bool {
        let Some(compactor) = &mut self.quota_compactor else { return false };
        let view = self.shared.published.load_full();
        let is_reclaimed =
            self.dropped >= view.position.compacted && self.release.is_none() && !self.history_rewrite.has_chunks();
        is_reclaimed && compactor.is_due(&self.shared, &view)
    }

    /// Ends the running rewrite, if any. All its chunks are done, and have left the store with `size` bytes.
    fn finish_rewrite(&mut self, size: u64) {
        if let Some(RunningRewrite { request, .. }) = self.rewrite.in_progress.take() {
            self.rewrite.smallest_size = size;
            if let Some(request) = request {
                debug_assert!(request >= self.rewrite.done, "full compactions finish in the order of their requests");
                self.rewrite.done = request;
                self.shared.quota.finish_full_compaction();
                self.shared.reclaim.finish_full_compaction(request);
                // The next full compaction may begin in this step, which would hide the result from `step`.
                if !self.history_rewrite.has_chunks() {
                    self.shared.reclaim.set_reclaimed(self.dropped);
                }
                tracing::info!(target: "conclave", bytes = size, "compacted the whole store");
            }
        }
    }

    /// A rewrite is due on request. It is also due if the quota is tight, and the store may have new
    /// garbage: since the last rewrite, history was compacted or the store has grown by `quota.step()` bytes. Or as many
    /// bytes of znodes were deleted, and the alarm stands. No compaction follows those deletions.
    fn begin_rewrite_if_due(&mut self, size: u64) {
        let quota = &self.shared.quota;
        self.rewrite.smallest_size = self.rewrite.smallest_size.min(size);
        let growth = size - self.rewrite.smallest_size;
        let znode_bytes = self.znode_bytes();
        self.rewrite.most_znode_bytes = self.rewrite.most_znode_bytes.max(znode_bytes);
        let has_deleted_znodes = self.rewrite.most_znode_bytes - znode_bytes > quota.step();

        let may_have_new_garbage = self.rewrite.has_new_compaction
            || growth >= quota.step()
            || (has_deleted_znodes && self.shared.has_space_alarm());
        // A rewrite uses space before it frees any, so with low disk space it runs only on request.
        let is_automatic = quota.is_tight() && !self.is_low_on_space && may_have_new_garbage;
        let is_requested = self.rewrite.requested > self.rewrite.done;
        if is_requested || is_automatic {
            // A partial rewrite relies on estimates, which can miss garbage. So it is not used once the alarm has
            // stopped writes.
            let needs_whole_store = is_requested || self.shared.has_space_alarm();
            self.begin_rewrite(if needs_whole_store {
                RewriteScope::WholeStore
            } else {
                RewriteScope::RangesWithGarbage
            });
        }
    }

    fn znode_bytes(&self) -> u64 {
        Tree::new(self.shared.published.load().view.clone()).summary().bytes
    }

    fn begin_rewrite(&mut self, scope: RewriteScope) {
        if scope == RewriteScope::WholeStore {
            self.rewrite.most_znode_bytes = self.znode_bytes();
            // Tell the quota before flushing, because the rewrite may miss writes that arrive during the flush.
            self.shared.quota.begin_full_compaction(self.engine.logical_bytes());
        }

        // Delete obsolete history files first, so that the chunks need not read them.
        self.engine.flush();
        self.drop_flushed_data();
        self.rewrite.has_new_compaction = false;

        let quota = &self.shared.quota;
        self.rewrite.in_progress = Some(if scope == RewriteScope::WholeStore {
            self.history_rewrite.cancel();
            RunningRewrite { remaining: self.engine.compaction_ranges(), request: Some(self.rewrite.requested) }
        } else {
            let remaining = self.engine.ranges_with_garbage(&|bytes| quota.garbage_worth_rewriting(bytes));
            RunningRewrite { remaining, request: None }
        });
    }

    /// Drops the history and the log that the last flush made unnecessary, except what snapshots and followers need.
    fn drop_flushed_data(&mut self) {
        let keep = if self.is_low_on_space { self.keep.on_a_full_disk() } else { self.keep };
        let snapshots = &self.shared.snapshots;
        let rewrite_remainder = |floor| {
            self.history_rewrite.plan(&self.engine, floor);
            self.rewrite.has_new_compaction = true;
        };
        // The floor is the revision below which history is dropped. `Revision::NEVER` drops nothing.
        let choose_floor = |compacted| {
            // The hash of a compaction is computed lazily, from the history that is about to be dropped.
            self.shared.compaction_hashes.compute_all();
            // `rewrite_remainder` runs only once for each floor, and would miss large values that are deleted later. So
            // the floor stays until the end of the release is flushed, unless disk space is low. After that,
            // `snapshots.floor` still keeps the history that open snapshots and backups read.
            let awaits_flushed_release = !self.is_low_on_space && self.engine.persisted(MetaKey::Releasing).is_some();
            if awaits_flushed_release { Revision::NEVER } else { snapshots.floor(compacted) }
        };
        let flushed = drop_history(&self.engine, &choose_floor, &mut self.dropped, rewrite_remainder);

        let needed = NeededEntries { follower: self.shared.needed_from(), snapshot: snapshots.lowest_pinned_index() };
        let bytes_from = |index| self.reader.bytes_from(index);
        snapshots.set_urgent(keep.is_near_limit(flushed, needed.snapshot, bytes_from));
        self.truncate_below.set(keep.first_kept(flushed, needed, bytes_from));
    }
}

/// Returns how many bytes of unflushed log call for a flush.
///
/// Memtables hold every overwritten version, and take several times the bytes of the log. This share keeps a small
/// store's memtables small. A large store, whose flushes cause more rewriting, still fills them.
fn flush_log_bytes(store_bytes: u64) -> u64 {
    (store_bytes / 8).clamp(MIN_FLUSH_LOG_BYTES, MAX_FLUSH_LOG_BYTES)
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
///
/// `dropped` holds the previous limit. If the limit rises, `rewrite_remainder` is called with it, to deal with the
/// history that could not be deleted as whole files.
fn drop_history(
    engine: &Engine,
    choose_floor: &dyn Fn(Revision) -> Revision,
    dropped: &mut Revision,
    rewrite_remainder: impl FnOnce(Revision),
) -> LogIndex {
    let (flushed, compacted) = State::persisted(engine);

    let floor = choose_floor(compacted);
    if floor > *dropped {
        debug_assert!(floor <= compacted, "only durably compacted history is dropped");
        *dropped = floor;
        engine.drop_history(floor);
        rewrite_remainder(floor);
    }
    flushed
}

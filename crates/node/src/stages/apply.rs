//! Applies committed entries in order and responds to the waiting requests.
//!
//! A *view* is the store at one moment, for reading. The *hub* holds this member's watchers. The *lessor* runs the
//! lease timers, and is *promoted* to do so when this member becomes leader.
//!
//! Readers and watchers rely on this order within a batch:
//!
//! 1. `State::apply` writes one batch and publishes its view.
//! 2. The revisions go to the timeline's feed and the watch hub, so a watcher never sees a change before reads do.
//! 3. The Raft thread receives the results of membership changes, and `server::peer` the new membership.
//! 4. The lessor receives grants and revocations, so a renewal can immediately follow a grant response. Auth tokens
//!    are registered before they are returned. The ZooKeeper front end receives the view with its events.
//! 5. The applied index advances, releasing the reads that waited for it.
//! 6. Responses are sent, with one delivery and wake-up for each async runtime on which requests wait. Every
//!    acknowledged write is readable by then.
//!
//! In an *inline step*, a thread that queues work for a sleeping stage runs that stage itself, which saves waking the
//! stage's thread.

use std::{
    sync::{
        Arc, Mutex,
        atomic::Ordering::{Relaxed, SeqCst},
    },
    time::{Duration, Instant},
};

use conclave_replica::{
    log::{EntryKind, LogEntry},
    raft::{core::unwrap_change, request::RequestToken},
    snapshot::{install::Install, staging::Staging},
};
use conclave_state::{
    lease,
    mvcc::Position,
    snapshot::SnapshotMeta,
    state::{Applied, Committed, Events, LeaseEffect, State},
    version, watch,
};
use conclave_storage::{
    failure::Failure,
    fs::LogIo,
    sync::lock,
    types::{Revision, Term},
};
use conclave_wire::conclave::raft::v1::{RequestId, command::Kind};

use super::znode_feed::ZnodeFeed;
use crate::{
    ProposalResult,
    handle::{cost, mailbox::Outcome},
    maintenance::compaction_hashes,
    runtime::{
        event::Event,
        queue::{Queue, Step, TakeResult},
        revocations::Notice,
        shared::{OutcomesByRuntime, Shared},
        stats::Stats,
        thread::{run_as, stop_process},
    },
    timeline_feed::{Gap, GapCause},
};

/// Maximum entries per engine batch. Amortizes the fixed cost without delaying the first entry's response for long.
const MAX_BATCH_ENTRIES: usize = 1_024;
const MAX_BATCH_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) enum ApplyItem {
    Entries(Vec<LogEntry>),
    /// This member became leader of this term. Precedes the term's first committed entry.
    Promoted(Term),
    Demoted,
    /// Replaces the state with the staged snapshot. Earlier committed entries precede it in the queue.
    Install(SnapshotMeta),
    /// Deletes a staged snapshot that is not needed.
    Discard(SnapshotMeta),
}

/// A snapshot that is being installed.
struct Installation {
    install: Install,
    snapshot: SnapshotMeta,
    /// The store's revisions before the snapshot replaced it.
    before: Position,
    started: Instant,
}

pub(crate) struct ApplyStage<Io: LogIo> {
    pub(crate) state: State,
    installing: Option<Installation>,
    staging: Arc<Mutex<Staging<Io>>>,
    shared: Arc<Shared>,
    items: Arc<Queue<ApplyItem>>,
    /// A batch that takes longer is counted and logged as slow.
    slow_ms: u64,
    /// The responses that the current batch has yet to send. A field so that its memory is reused.
    outcomes: Vec<(RequestToken, Outcome)>,
    /// For each entry of the current batch, the index of its metrics label (`apply_stats::operation`).
    operations: Vec<usize>,
    /// For each entry of the current batch, its estimated cost. The batch's time is divided in these proportions.
    weights: Vec<u32>,
    /// Scratch space in which `outcomes` are grouped for delivery.
    by_runtime: OutcomesByRuntime,
    znodes: ZnodeFeed,
    /// The term of a promotion that waits for the next committed entry. `has_imported_leases` gives the reason.
    deferred_promotion: Option<Term>,
}

impl<Io: LogIo> Step<ApplyItem> for Mutex<ApplyStage<Io>> {
    fn step(&self, items: &mut Vec<ApplyItem>) -> bool {
        run_as("apply", || lock(self).drain(items));
        // Apply has no timers, so its thread never has to wake early.
        false
    }
}

impl<Io: LogIo> ApplyStage<Io> {
    pub(crate) fn new(
        mut state: State,
        staging: Arc<Mutex<Staging<Io>>>,
        shared: Arc<Shared>,
        items: Arc<Queue<ApplyItem>>,
        slow_ms: u64,
    ) -> Self {
        if let Some(timeline) = &shared.timeline {
            state.report_endings(timeline.tracked_prefixes());
            timeline.add_gap(Gap {
                cause: GapCause::Start,
                after: Revision(0),
                through: state.revision(),
                index: state.applied().0,
                applied_unix_ms: shared.host.wall_clock_ms(),
            });
        }
        let stage = Self {
            state,
            installing: None,
            staging,
            shared,
            items,
            slow_ms,
            outcomes: Vec::new(),
            operations: Vec::new(),
            weights: Vec::new(),
            by_runtime: OutcomesByRuntime::default(),
            znodes: ZnodeFeed::default(),
            deferred_promotion: None,
        };
        stage.recount_leases();
        stage
    }

    fn recount_leases(&self) {
        self.shared.stats.leases.store(lease::count(&self.state.read_view().view), Relaxed);
    }

    /// Runs until the queue is closed and empty. The queue is bounded by Raft's limit on uncommitted entries, and at
    /// start-up by the log above the flushed applied index.
    pub(crate) fn run(self) {
        let queue = Arc::clone(&self.items);
        let apply = Arc::new(Mutex::new(self));
        queue.allow_inline_steps(&apply);
        let mut items = Vec::new();
        while queue.take(&mut items, None) != TakeResult::Closed {
            lock(&apply).drain(&mut items);
        }
    }

    /// Steps until all items are done. Stops the process on a failure.
    fn drain(&mut self, items: &mut Vec<ApplyItem>) {
        while !items.is_empty() {
            if let Err(failure) = self.step(items).and_then(|()| self.finish_install()) {
                stop_process(failure);
            }
        }
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Applies items up to and including the first snapshot, and leaves the rest in `items`. The caller must complete the
    /// installation with [`Self::finish_install`] before the next step.
    pub(crate) fn step(&mut self, items: &mut Vec<ApplyItem>) -> Result<(), Failure> {
        debug_assert!(!self.is_installing(), "an installation is finished before the next step");
        let mut batch = Batch::default();
        let first_install = items.iter().position(|item| matches!(item, ApplyItem::Install(_)));
        let count = first_install.map_or(items.len(), |position| position + 1);
        for item in items.drain(..count) {
            match item {
                ApplyItem::Entries(entries) => {
                    if let Some(term) = self.deferred_promotion.take() {
                        self.start_lease_timers(term);
                    }
                    for entry in entries {
                        let bytes = entry.data.len();
                        let entry = decode(entry);
                        if is_housekeeping(&entry) || is_hashable_compaction(&entry) {
                            // Start a new batch: earlier requests should not wait for housekeeping, and a compaction's
                            // hash needs the view from just before the compaction.
                            self.apply_batch(&mut batch)?;
                        }
                        batch.add(entry, bytes);
                        if batch.is_full() {
                            self.apply_batch(&mut batch)?;
                        }
                    }
                }
                ApplyItem::Promoted(term) => {
                    self.apply_batch(&mut batch)?;
                    if self.has_imported_leases() {
                        self.deferred_promotion = Some(term);
                    } else {
                        self.start_lease_timers(term);
                    }
                }
                ApplyItem::Demoted => {
                    self.apply_batch(&mut batch)?;
                    self.deferred_promotion = None;
                    self.shared.lessor.demote();
                }
                ApplyItem::Install(snapshot_meta) => {
                    self.apply_batch(&mut batch)?;
                    let install = Install::new(&mut lock(&self.staging), &snapshot_meta);
                    let before = self.state.read_view().position;
                    let started = self.shared.host.now();
                    self.shared.stats.applied.installing.store(1, Relaxed);
                    self.installing = Some(Installation { install, snapshot: snapshot_meta, before, started });
                }
                ApplyItem::Discard(snapshot_meta) => lock(&self.staging).discard(&snapshot_meta)?,
            }
        }
        self.apply_batch(&mut batch)
    }

    fn start_lease_timers(&self, term: Term) {
        self.shared.lessor.promote(term, &self.state.read_view(), self.shared.now_ms());
    }

    /// Returns whether the state has leases that predate the cluster. A cluster sets its version soon after its first
    /// election, so leases without a cluster version are taken to be imported.
    ///
    /// Their timers must not start at the election. After a conversion from etcd, the leader can commit nothing until
    /// it has sent its followers a snapshot. Clients cannot renew during that transfer, so their leases would expire.
    fn has_imported_leases(&self) -> bool {
        let view = &self.state.read_view().view;
        self.shared.stats.leases.load(Relaxed) > 0 && version::cluster(view).cluster.is_none()
    }

    /// Applies the batch and leaves it empty.
    fn apply_batch(&mut self, batch: &mut Batch) -> Result<(), Failure> {
        let Some(last) = batch.entries.last() else { return Ok(()) };
        self.shared.prefetcher.wait_for(last.index);

        let entries = std::mem::take(&mut batch.entries);
        self.shared.reclaim.applied(std::mem::take(&mut batch.bytes));
        let count = entries.len();
        self.operations.clear();
        self.operations.extend(entries.iter().map(super::apply_stats::operation));
        self.weights.clear();
        self.weights.extend(entries.iter().map(cost::weight));
        self.state.set_watched(self.shared.watch_inbox.is_watched());
        let started = self.shared.host.now();

        // A hashable compaction is always first in its batch. HashKV needs the view from just before it.
        let is_hashed =
            is_hashable_compaction(&entries[0]) && self.state.logical_bytes() <= compaction_hashes::MAX_STORE_BYTES;
        let recorder = is_hashed.then(|| self.shared.compaction_hashes.begin(self.state.read_view()));
        let affects_guard = entries.iter().any(crate::peers::membership::affects_guard);
        let revision_before = self.state.revision();
        let mut applied = self.state.apply(entries)?;
        if affects_guard {
            self.shared.publish_members();
        }
        let compacted = applied.first().and_then(|first| first.effects.compacted);
        if let Some((recorder, revision)) = recorder.zip(compacted) {
            recorder.record(revision);
        }
        let elapsed = self.shared.host.now() - started;

        if let Some(simulator) = &self.shared.host.simulator {
            simulator.applied(&applied);
        }
        self.record_stats(count, &applied, elapsed);

        // Members compare these digests to detect divergence (`maintenance::compare`).
        let mut digests = self.shared.findings.digests();
        applied.iter().for_each(|result| digests.add(result.index, result.digest));
        drop(digests);

        if let Some(timeline) = &self.shared.timeline {
            timeline.add_entries(revision_before, &mut applied, self.shared.host.wall_clock_ms());
        }
        self.publish_results(applied, elapsed);
        Ok(())
    }

    fn record_stats(&self, entries: usize, applied: &[Applied], elapsed: Duration) {
        let stats = &self.shared.stats;
        if elapsed > Duration::from_millis(self.slow_ms) {
            Stats::add(&stats.slow_applies, 1);
            let expected_duration = format!("{}ms", self.slow_ms);
            tracing::warn!(target: "conclave", took = ?elapsed, expected_duration, entries, "apply request took too long");
        }
        stats.applies.record(elapsed);
        stats.applied.record(&self.operations, applied, elapsed);
        Stats::add(&stats.applied_entries, entries as u64);
    }

    /// Completes an installation, if one has begun.
    pub(crate) fn finish_install(&mut self) -> Result<(), Failure> {
        let Some(installation) = self.installing.take() else { return Ok(()) };
        installation.install.finish(&mut lock(&self.staging), &mut self.state)?;
        self.publish_snapshot(installation);
        Ok(())
    }

    /// Publishes an installed snapshot in the same order as a batch: view, watchers, waiters. This member's proposals
    /// that the snapshot covers get no response and time out.
    fn publish_snapshot(&mut self, Installation { snapshot, before, started, .. }: Installation) {
        let after = self.state.read_view().position;
        if after.revision > before.revision {
            // The skipped revisions produced no events. `TooMany` makes watchers read them from the new change log, or
            // get a compaction error.
            self.shared.watch_inbox.publish(after.revision, watch::Published::TooMany);
        }
        if after.compacted > before.compacted {
            self.shared.reclaim.compacted(after.compacted);
        }

        if let Some(timeline) = &self.shared.timeline {
            timeline.add_gap(Gap {
                cause: GapCause::Snapshot,
                after: before.revision,
                through: after.revision,
                index: snapshot.index,
                applied_unix_ms: self.shared.host.wall_clock_ms(),
            });
        }

        self.shared.stats.applied.installing.store(0, Relaxed);
        Stats::add(&self.shared.stats.snapshots_installed, 1);
        let elapsed_ms = (self.shared.host.now() - started).as_millis();
        let index = snapshot.index.0;
        let revision = after.revision.0;
        tracing::info!(target: "conclave", index, revision, took_ms = elapsed_ms, "installed snapshot");

        // Anything in the state may have changed.
        self.shared.publish_members();
        self.shared.load_storage_quota();
        self.recount_leases();
        self.shared.revocations.publish(Notice::SnapshotInstalled);
        // The skipped entries have no digests, so the sums that members compare start again.
        self.shared.findings.digests().restart_after(snapshot.index);
        // Their ZooKeeper events are missing too, so those clients must reconnect and set their watches again.
        self.znodes.changes.incomplete = true;
        self.publish_results(Vec::new(), Duration::ZERO);
    }

    /// Carries out steps 2 to 6 of the module documentation.
    fn publish_results(&mut self, applied: Vec<Applied>, elapsed: Duration) {
        let mut leases = Vec::new();
        let term = self.shared.term();
        let mut members_changed = false;
        let is_only_entry = applied.len() == 1;
        // The first entries of a batch may have been skipped as already applied, so the results match the last weights.
        // After a snapshot, `weights` is left over from an earlier batch, but `applied` is empty and none is used.
        let weights = &self.weights[self.weights.len() - applied.len()..];
        let total_weight = weights.iter().copied().fold(0, u32::saturating_add);
        let time_per_weight = elapsed / total_weight.max(1);

        for (result, weight) in applied.into_iter().zip(weights) {
            let effects = result.effects;
            members_changed |= effects.members_changed;
            if effects.storage_quota_changed {
                self.shared.load_storage_quota();
            }
            if let Some(effect) = effects.reconfigured {
                self.shared.raft_events.push(Event::Reconfigured { index: result.index, effect });
            }
            self.notify_watchers(result.revision, effects.events, is_only_entry);
            leases.extend(effects.leases);
            if let Some(changes) = effects.znodes {
                self.znodes.changes.append(*changes);
            }
            if let Some(issued) = effects.issued {
                self.shared.add_token(issued);
            }
            if let Some(revision) = effects.compacted {
                self.shared.reclaim.compacted(revision);
            }

            let Some(request) = result.request else { continue };
            if self.is_awaited_here(&request) {
                let apply_time = time_per_weight * *weight;
                let response =
                    result.reply.map(|reply| ProposalResult { reply, revision: result.revision, term, apply_time });
                self.outcomes.push((RequestToken(request.sequence), Outcome::Response(response)));
            }
        }

        if members_changed {
            self.shared.publish_members();
        }
        let more_expired = if leases.is_empty() { false } else { self.notify_lessor(leases) };
        self.znodes.publish(&self.shared);

        let (index, _) = self.state.applied();
        debug_assert!(index >= self.shared.applied(), "the applied index never decreases");
        debug_assert_eq!(self.shared.published.load().applied, index, "the view is published before any response");
        self.shared.set_applied(index, &mut self.outcomes);
        self.shared.deliver(self.outcomes.drain(..), &mut self.by_runtime);
        if more_expired {
            self.shared.raft_events.with_inline_steps(|| self.shared.raft_events.push(Event::MoreLeasesExpired));
        } else if self.shared.raft_awaits_apply.load(SeqCst) {
            self.shared.raft_events.with_inline_steps(|| self.shared.raft_events.push(Event::Applied));
        }
    }

    /// Passes on one entry's events. The only entry of a batch may reach its watchers from this thread, which saves
    /// waking the watch thread.
    fn notify_watchers(&self, revision: Revision, events: Events, is_only_entry: bool) {
        match events {
            Events::None => {}
            Events::Changes(changes) => {
                if is_only_entry {
                    let is_delivered = super::watch::deliver_now(&self.shared, revision, &changes);
                    if is_delivered {
                        return;
                    }
                }
                self.shared.watch_inbox.publish(revision, watch::Published::Changes(changes));
            }
            Events::TooMany => self.shared.watch_inbox.publish(revision, watch::Published::TooMany),
        }
    }

    /// Returns whether the request came from a handler of this process. The boot ID, which is random for each start,
    /// tells this process from an earlier one of the same member.
    fn is_awaited_here(&self, request: &RequestId) -> bool {
        let identity = self.shared.identity;
        request.member == identity.member.0
            && request.boot == identity.boot
            && RequestToken(request.sequence) != RequestToken::NONE
    }

    /// Passes on grants, revocations and checkpoints (stored remaining TTLs), and updates the count of leases. Returns
    /// whether more leases have expired and wait to be revoked.
    fn notify_lessor(&self, effects: Vec<LeaseEffect>) -> bool {
        let shared = &self.shared;
        let count = effects.iter().fold(shared.stats.leases.load(Relaxed), |count, effect| match effect {
            LeaseEffect::Granted { .. } => count + 1,
            LeaseEffect::Revoked { .. } => count.saturating_sub(1),
            LeaseEffect::Checkpointed { .. } => count,
        });
        shared.stats.leases.store(count, Relaxed);

        for effect in &effects {
            if let LeaseEffect::Revoked { id } = effect {
                shared.revocations.publish(Notice::Revoked(*id));
            }
        }

        let now_ms = shared.now_ms();
        let has_checkpoint = effects.iter().any(|effect| matches!(effect, LeaseEffect::Checkpointed { .. }));
        let more_expired = shared.lessor.follow(effects.into_iter(), now_ms);
        // Renewals wait until their lease's checkpoint is cleared, so some may be answered now.
        if has_checkpoint {
            shared.send_lease_responses(shared.pending_queries.settled(&shared.lessor, now_ms));
        }
        more_expired
    }
}

/// Entries that will be written to the store together.
#[derive(Debug, Default)]
struct Batch {
    entries: Vec<Committed>,
    bytes: usize,
}

impl Batch {
    fn add(&mut self, entry: Committed, bytes: usize) {
        self.bytes += bytes;
        self.entries.push(entry);
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= MAX_BATCH_ENTRIES || self.bytes >= MAX_BATCH_BYTES
    }
}

/// Returns whether this is a housekeeping proposal, such as a lease expiry or checkpoint, which no client waits for.
fn is_housekeeping(committed: &Committed) -> bool {
    let header = committed.entry.as_ref().and_then(|entry| entry.header.as_ref());
    header
        .and_then(|header| header.request_id.as_ref())
        .is_some_and(|request| RequestToken(request.sequence) == RequestToken::NONE)
}

/// Returns whether the entry is a compaction whose hash may be kept for HashKV. A compaction at revision 0 is not:
/// HashKV takes 0 to mean the current revision, so no client could ask for that hash.
fn is_hashable_compaction(committed: &Committed) -> bool {
    let kind = committed.entry.as_ref().and_then(|entry| entry.command.as_ref()?.kind.as_ref());
    matches!(kind, Some(Kind::Compact(compact)) if compact.revision > 0)
}

/// Decodes a committed entry. Stops the process on failure, since skipping the entry would make the state diverge.
#[must_use]
pub fn decode(log_entry: LogEntry) -> Committed {
    let LogEntry { index, term, kind, data } = log_entry;
    let unreadable = |error: String| -> ! { super::poison::stop_at(index, term, &format!("is not readable: {error}")) };
    let data = match kind {
        // An empty entry, such as a new leader's first, has no command.
        EntryKind::Normal => (!data.is_empty()).then_some(data),
        EntryKind::ConfChangeV2 => unwrap_change(&data).unwrap_or_else(|error| unreadable(error.to_string())),
        EntryKind::ConfChange => unreadable("unsupported entry type".to_owned()),
    };
    let entry = data
        .map(|data| conclave_state::state::decode_entry(data).unwrap_or_else(|error| unreadable(error.to_string())));
    Committed { index, term, entry, membership: kind != EntryKind::Normal }
}

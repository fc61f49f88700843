//! The apply thread: committed entries become state, in order, and whoever waited is told.
//!
//! The order of a batch is what readers and watchers rely on:
//! 1. `State::apply` writes one batch and publishes its view;
//! 2. the revisions go to the watch inbox, so that a watcher is never told of what a read would not find;
//! 3. raft's thread learns what became of changes of the membership, and the room `peer` who the members are;
//! 4. the lease keeper learns of grants and revokes, so that a renewal may follow a grant's answer at once, and tokens are
//!    known before they are given out;
//! 5. the applied index is raised, and reads that waited for it are let go;
//! 6. the answers go out, one hand-over and one wake for each runtime. Whatever was answered can be read by anybody.

use std::{
    ops::RangeInclusive,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use conclave_proto::conclave::raft::v1 as entry;

use super::{
    Answer,
    core::unwrap_change,
    install::{Install, STEP_BYTES},
    log::{EntryKind, LogEntry, LogIo},
    mailbox::{Outcome, Ticket},
    pace::{LEAST_RATE, Pace},
    queue::{Queue, Step, Taken},
    raft_thread::Event,
    shared::{Shared, Sorted},
    staging::Staging,
    stats::Stats,
    thread::{behind, in_place_of, lock, stop_process},
};
use crate::{
    failure::Failure,
    lease,
    mutants::{self, Mutant},
    mvcc::Position,
    snapshot::ArchiveMeta,
    state::{Applied, Committed, Events, LeaseEffect, State},
    types::Term,
    watch,
};

/// Entries of one engine batch: enough that a batch's fixed cost is nothing to each, few enough that the first of them
/// does not wait long for its answer.
const MAX_BATCH_ENTRIES: usize = 1_024;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Leases of a command that is one of many in a row, and not far behind their pace (`lease::backlog`). Such commands keep a core
/// busy, and who was woken there, as by the answers in front of one, would wait for all of it; so the core is offered before it and
/// halfway through. Where the cores are taken an offer is dear; then commands grow, and none is made.
const ENDED_AT_LEISURE: RangeInclusive<usize> = lease::FEW_HANDED_OUT..=4 * lease::FEW_HANDED_OUT;
/// For so long an archive is put in without giving way: this member's clients wait. On a busy machine a small state took
/// ten seconds otherwise.
const INSTALL_AT_ONCE: Duration = Duration::from_secs(1);
/// Of who may rest, only so many bytes are.
const SMALL_STATE: u64 = 16 << 20;
/// From then on it rests so many times as long as it works, if it may: others may have the same disk, and the same cores.
const INSTALL_REST: f32 = 3.0;

#[derive(Debug)]
pub(super) enum ApplyItem {
    Entries(Vec<LogEntry>),
    /// This member leads, in this term. Comes before the term's first committed entry.
    Promoted(Term),
    Demoted,
    /// The staged archive takes the place of the state. What was committed in front of it came before.
    Install(ArchiveMeta),
    /// The staged archive is of no use.
    Discard(ArchiveMeta),
}

/// A snapshot that is being installed.
struct Installation {
    install: Install,
    archive: ArchiveMeta,
    before: Position,
    began: Instant,
}

pub(super) struct ApplyThread<Io: LogIo> {
    pub(super) state: State,
    installing: Option<Installation>,
    staging: Arc<Mutex<Staging<Io>>>,
    shared: Arc<Shared>,
    items: Arc<Queue<ApplyItem>>,
    /// From here on a batch is counted and logged as slow.
    slow_ms: u64,
    /// Reused.
    outcomes: Vec<(Ticket, Outcome)>,
    operations: Vec<usize>,
    sorted: Sorted,
}

impl<Io: LogIo> Step<ApplyItem> for Mutex<ApplyThread<Io>> {
    fn step(&self, items: &mut Vec<ApplyItem>) -> bool {
        in_place_of("apply", || lock(self).drain(items));
        false
    }
}

impl<Io: LogIo> ApplyThread<Io> {
    pub(super) fn new(
        state: State,
        staging: Arc<Mutex<Staging<Io>>>,
        shared: Arc<Shared>,
        items: Arc<Queue<ApplyItem>>,
        slow_ms: u64,
    ) -> Self {
        let thread = Self {
            state,
            installing: None,
            staging,
            shared,
            items,
            slow_ms,
            outcomes: Vec::new(),
            operations: Vec::new(),
            sorted: Sorted::default(),
        };
        thread.count_leases();
        thread
    }

    fn count_leases(&self) {
        self.shared.stats.leases.store(lease::count(&self.state.read_view().view), Relaxed);
    }

    /// Runs until the queue is closed and empty. The queue is bounded by what raft may have uncommitted, and at a start
    /// by the log above the flushed applied index.
    pub(super) fn run(self) {
        let (queue, apply) = (Arc::clone(&self.items), Arc::new(Mutex::new(self)));
        queue.allow(&apply);
        let mut items = Vec::new();
        while queue.take(&mut items, None) != Taken::Closed {
            lock(&apply).drain(&mut items);
        }
    }

    /// Steps until all items are done. Stops the process on a failure.
    fn drain(&mut self, items: &mut Vec<ApplyItem>) {
        while !items.is_empty() {
            if let Err(failure) = self.step(items).and_then(|()| self.install_throttled()) {
                stop_process(failure);
            }
        }
    }

    /// Completes an installation, if one has begun: at full speed first, then at low priority and with pauses.
    fn install_throttled(&mut self) -> Result<(), Failure> {
        let may_rest = |apply: &Self| apply.shared.install_may_rest.load(Relaxed);
        loop {
            let Some(Installation { install, began, .. }) = &self.installing else { return Ok(()) };
            if self.shared.host.now() - *began >= INSTALL_AT_ONCE || (install.bytes() >= SMALL_STATE && may_rest(self))
            {
                break;
            }
            self.step_install()?;
        }
        behind("install", || {
            let mut pace = Pace::new(INSTALL_REST).at_least(LEAST_RATE, STEP_BYTES);
            self.step_install()?;
            while self.is_installing() {
                pace.rest(!may_rest(self));
                self.step_install()?;
            }
            Ok(())
        })
    }

    pub(super) fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Applies items up to and including the first snapshot, and leaves the rest in `items`. The caller must complete the
    /// installation with [`Self::step_install`] before the next step.
    pub(super) fn step(&mut self, items: &mut Vec<ApplyItem>) -> Result<(), Failure> {
        let mut batch = Batch::default();
        let snapshot = items.iter().position(|item| matches!(item, ApplyItem::Install(_)));
        for item in items.drain(..snapshot.map_or(items.len(), |at| at + 1)) {
            match item {
                ApplyItem::Entries(entries) => {
                    for entry in entries {
                        let (bytes, entry) = (entry.data.len(), decode(entry));
                        if is_chore(&entry) {
                            // Who waits for what is in front of it need not wait for this too.
                            self.apply(&mut batch)?;
                        }
                        batch.add(entry, bytes);
                        if batch.is_full() {
                            self.apply(&mut batch)?;
                        }
                    }
                }
                ApplyItem::Promoted(term) => {
                    self.apply(&mut batch)?;
                    self.shared.keeper.promote(term, &self.state.read_view(), self.shared.now_ms());
                }
                ApplyItem::Demoted => {
                    self.apply(&mut batch)?;
                    self.shared.keeper.demote();
                }
                ApplyItem::Install(archive) => {
                    self.apply(&mut batch)?;
                    let install = Install::new(&mut lock(&self.staging), &archive);
                    let (before, began) = (self.state.read_view().position, self.shared.host.now());
                    self.shared.stats.applied.installing.store(1, Relaxed);
                    self.installing = Some(Installation { install, archive, before, began });
                }
                ApplyItem::Discard(archive) => lock(&self.staging).discard(&archive)?,
            }
        }
        self.apply(&mut batch)
    }

    fn apply(&mut self, batch: &mut Batch) -> Result<(), Failure> {
        if batch.entries.is_empty() {
            return Ok(());
        }
        let entries = std::mem::take(&mut batch.entries);
        batch.bytes = 0;
        let (count, ended) = (entries.len(), leases_ended(&entries[0]));
        self.operations.clear();
        self.operations.extend(entries.iter().map(super::apply_stats::operation));
        self.state.set_watched(self.shared.inbox.is_watched());
        let offer_core: fn() = if ENDED_AT_LEISURE.contains(&ended) { thread::yield_now } else { || {} };
        offer_core();
        let began = self.shared.host.now();
        let applied = self.state.apply_with(entries, offer_core)?;
        let took = self.shared.host.now() - began;
        if let Some(simulator) = &self.shared.host.simulator {
            simulator.applied(&applied);
        }
        if took > Duration::from_millis(self.slow_ms) {
            Stats::add(&self.shared.stats.slow_applies, 1);
            let expected_duration = format!("{}ms", self.slow_ms);
            tracing::warn!(target: "conclave", ?took, expected_duration, entries = count, "apply request took too long");
        }
        self.shared.stats.applies.record(took);
        self.shared.stats.applied.record(&self.operations, &applied, took);
        Stats::add(&self.shared.stats.applied_entries, count as u64);
        let mut digests = self.shared.findings.digests();
        applied.iter().for_each(|one| digests.add(one.index, one.digest));
        drop(digests);
        self.tell(applied);
        if ended > 0 {
            // Each entry behind it is taken to cost as much as a lease.
            let took = self.shared.host.now() - began;
            self.shared.keeper.ending_took(ended, took.mul_f64(ended as f64 / (ended + count - 1) as f64));
        }
        Ok(())
    }

    /// Installs the next part of the snapshot. The receiver needs the staging lock too, so each part takes it separately.
    pub(super) fn step_install(&mut self) -> Result<(), Failure> {
        let Some(installation) = &mut self.installing else { return Ok(()) };
        let is_done = installation.install.step(&mut lock(&self.staging), &mut self.state)?;
        if let Some(installation) = self.installing.take_if(|_| is_done) {
            self.installed(installation);
        }
        Ok(())
    }

    /// In the order of a batch: the view first, then who watches, then who waits. Proposals of this member that are in
    /// the archive were answered by nobody and time out, as those of a leader that is lost do.
    fn installed(&mut self, Installation { archive, before, began, .. }: Installation) {
        let now = self.state.read_view().position;
        if now.revision > before.revision {
            // Nobody was told what happened in between: who watches reads it from the new change log, or hears that it
            // is compacted.
            self.shared.inbox.publish(now.revision, watch::Published::TooMany);
        }
        if now.compacted > before.compacted {
            self.shared.reclaim.compacted(now.compacted);
        }
        self.shared.stats.applied.installing.store(0, Relaxed);
        Stats::add(&self.shared.stats.archives_installed, 1);
        let took_ms = (self.shared.host.now() - began).as_millis();
        let (index, revision) = (archive.index.0, now.revision.0);
        tracing::info!(target: "conclave", index, revision, took_ms, "the state is that of another member");
        self.shared.roster.publish(&self.state.read_view().view);
        self.count_leases();
        self.shared.findings.digests().add(archive.index, None);
        self.tell(Vec::new());
    }

    fn tell(&mut self, applied: Vec<Applied>) {
        let mut leases = Vec::new();
        let term = self.shared.term();
        let (mut members_changed, mut more_ran_out) = (false, false);
        for one in applied {
            let effects = one.effects;
            members_changed |= effects.members_changed;
            if let Some(effect) = effects.reconfigured {
                self.shared.events.push(Event::Reconfigured { index: one.index, effect });
            }
            match effects.events {
                Events::None => {}
                Events::Changes(changes) => {
                    self.shared.inbox.publish(one.revision, watch::Published::Changes(changes));
                }
                Events::TooMany => self.shared.inbox.publish(one.revision, watch::Published::TooMany),
            }
            leases.extend(effects.leases);
            if let Some(issued) = effects.issued {
                self.shared.add_token(issued);
            }
            if let Some(revision) = effects.compacted {
                self.shared.reclaim.compacted(revision);
            }
            let identity = self.shared.identity;
            let Some(request) = one.request else { continue };
            let same_boot = request.boot == identity.boot || mutants::is(Mutant::ReplyFromEarlierBoot);
            if request.member == identity.member.0 && same_boot && request.sequence != 0 {
                let answer = one.reply.map(|reply| Answer { reply, revision: one.revision, term });
                self.outcomes.push((Ticket(request.sequence), Outcome::Answer(answer)));
            }
        }
        if members_changed {
            self.shared.roster.publish(&self.state.read_view().view);
        }
        if !leases.is_empty() {
            let (shared, now_ms) = (&self.shared, self.shared.now_ms());
            let count = leases.iter().fold(shared.stats.leases.load(Relaxed), |count, effect| match effect {
                LeaseEffect::Granted { .. } => count + 1,
                LeaseEffect::Revoked { .. } => count.saturating_sub(1),
                LeaseEffect::Noted { .. } => count,
            });
            shared.stats.leases.store(count, Relaxed);
            let noted = leases.iter().any(|effect| matches!(effect, LeaseEffect::Noted { .. }));
            more_ran_out = shared.keeper.follow(leases.into_iter(), now_ms);
            if noted {
                shared.tell(shared.desk.settled(&shared.keeper, now_ms));
            }
        }
        let (index, _) = self.state.applied();
        self.shared.set_applied(index, &mut self.outcomes);
        self.shared.deliver(self.outcomes.drain(..), &mut self.sorted);
        if more_ran_out {
            self.shared.events.attend(|| self.shared.events.push(Event::MoreRanOut));
        }
    }
}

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

/// Whether a member proposed it by itself: nobody waits for the end of leases, or for notes of what is left of them.
fn is_chore(committed: &Committed) -> bool {
    let header = committed.entry.as_ref().and_then(|entry| entry.header.as_ref());
    header.and_then(|header| header.request_id.as_ref()).is_some_and(|request| request.sequence == 0)
}

/// How many leases that ran out it ends.
fn leases_ended(committed: &Committed) -> usize {
    match committed.entry.as_ref().and_then(|entry| entry.command.as_ref()?.kind.as_ref()) {
        Some(entry::command::Kind::LeaseExpire(ends)) => ends.leases.len(),
        _ => 0,
    }
}

/// What is committed must be understood, or this member's state would differ from the others'.
#[must_use]
pub fn decode(log_entry: LogEntry) -> Committed {
    let LogEntry { index, term, kind, data } = log_entry;
    let unreadable = |error: String| -> ! { super::poison::stop_at(index, term, &format!("is not readable: {error}")) };
    let data = match kind {
        EntryKind::Normal => (!data.is_empty()).then_some(data),
        EntryKind::ConfChangeV2 => unwrap_change(&data).unwrap_or_else(|error| unreadable(error)),
        EntryKind::ConfChange => unreadable("no version makes entries of its kind".to_owned()),
    };
    let entry = data.map(|data| crate::state::decode_entry(data).unwrap_or_else(|error| unreadable(error.to_string())));
    Committed { index, term, entry, membership: kind != EntryKind::Normal }
}

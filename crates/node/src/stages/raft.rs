//! The Raft thread: takes all queued events, drives Raft once, executes the effects, and repeats.
//!
//! It blocks only on its queue, until the next tick. Disk, apply and peers have their own threads, so they never delay
//! a heartbeat. The queue holds batches of proposals and reads (bounded by `handle::mailbox`), one report per sync, and
//! a bounded number of messages from peers.
//!
//! While the Raft thread sleeps, a thread that queues a proposal, message or sync report runs the step itself instead
//! of waking it. That is an *inline* step (see `runtime::queue`).
//!
//! A quiet member *rests*: its thread sleeps through several ticks, and the next step gives them to Raft late (`rest`).
//!
//! The [`Driver`] is the state machine that wraps Raft. It takes [`Input`]s and returns [`Effects`], such as messages
//! to send and entries to sync or apply. *Housekeeping* means the proposals that no client makes, such as automatic
//! compactions. [`RaftStage`] has further methods in `write_turns`, `snapshot::coordinator`, `maintenance::integrity`
//! and `maintenance::auto_alarms`.

use std::{
    sync::{
        Arc, Mutex,
        atomic::Ordering::{Relaxed, SeqCst},
    },
    time::{Duration, Instant},
};

use conclave_replica::{
    housekeeping::proposer::Housekeeping,
    lease::{deferred::BatchTimer, lessor::Lessor},
    raft::{
        core::Fetch,
        driver::{Driver, Effects, Health, Input, Persist, Proposal, Replay},
        leader_clock,
        message::{Message, MessageKind},
        request::RequestToken,
        turns::Turns,
    },
};
use conclave_state::{alarm::Alarm, bump, error::Error, version::LAST_AUTOMATIC_LEVEL};
use conclave_storage::{
    fs::LogIo,
    sync::lock,
    types::{LogIndex, MemberId, Term},
};
use conclave_wire::conclave::raft::v1::command::Kind;
use prost::Message as _;
use tokio::sync::oneshot;

use super::{apply::ApplyItem, leader_link::LeaderLink, rest::Rest, tick_clock::TickClock};
use crate::{
    handle::mailbox::Outcome,
    maintenance::{auto_alarms::AlarmCache, compare::DigestComparison, quota_alarms::QuotaAlarms},
    peers::transport::Transport,
    runtime::{
        event::Event,
        queue::{Queue, Step, TakeResult},
        shared::{OutcomesByRuntime, Shared},
        stats::Stats,
        thread::run_as,
    },
    snapshot::sessions::Outgoing,
};

/// Heartbeats more than this many intervals apart indicate an overloaded leader, and are counted and logged as in etcd.
const LATE_HEARTBEAT_INTERVALS: u64 = 2;

/// Minimum interval between logs about invalid messages.
const REJECTED_LOG_MS: u64 = 1_000;

/// Poll interval for housekeeping proposals, integrity checks and snapshots.
const POLL_INTERVAL_MS: u64 = 100;
/// The same while an idle member rests.
const RESTING_POLL_INTERVAL_MS: u64 = 250;

/// Interval between scans for timed-out waiters. Small relative to the 7 s request timeout.
const SWEEP_MS: u64 = 500;

/// Spare capacity for the inputs that a step adds to those from events, such as a tick and the applied index.
const SPARE_INPUTS: usize = 3;

/// The Raft stage, with the queues of the stages that it feeds.
pub(crate) struct RaftStage<Io: LogIo> {
    pub(crate) driver: Driver<Io>,
    /// Holds expensive writes back until it is their client's turn.
    pub(crate) turns: Turns,
    pub(crate) shared: Arc<Shared>,
    pub(crate) events: Arc<Queue<Event>>,
    pub(crate) log: Arc<Queue<Persist>>,
    pub(crate) apply: Arc<Queue<ApplyItem>>,
    pub(crate) transport: Transport,
    /// Snapshots to transfer to followers.
    pub(crate) snapshot_sender: Arc<Queue<Outgoing>>,
    pub(crate) housekeeping: Housekeeping,
    /// Whether another version of Conclave created the data directory.
    pub(crate) is_upgraded: bool,
    /// Compares digests of this member's data with those of its peers, to detect divergence.
    pub(crate) digest_comparison: DigestComparison,
    pub(crate) alarms: AlarmCache,
    /// An active alarm that names a member without a vote, and when this leader first saw the alarm.
    pub(crate) non_voter_alarm: Option<(Alarm, u64)>,
    /// `None` if only an administrator clears a NOSPACE alarm for the quota.
    pub(crate) quota_alarms: Option<QuotaAlarms>,
    /// Whether damaged data is repaired from the peers, instead of only reported.
    pub(crate) heals: bool,
    /// Reads old entries for followers.
    pub(crate) catch_up_reader: Arc<Queue<Fetch>>,
    /// A reusable buffer that groups the outcomes of requests by the async runtime that waits for them.
    pub(crate) by_runtime: OutcomesByRuntime,
    pub(crate) timers: Timers,
    /// The applied index that the driver was last given.
    pub(crate) reported_applied: LogIndex,
    /// The leadership after the previous step, to detect changes.
    pub(crate) is_leading: bool,
    pub(crate) last_leader: Option<MemberId>,
}

/// The thread on which a step runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StepThread {
    Raft,
    /// A producer of events, which steps inline.
    Producer,
}

/// When the periodic work is due.
#[derive(Debug)]
pub(crate) struct Timers {
    ticks: TickClock,
    rest: Rest,
    renewals: BatchTimer,
    leader_link: LeaderLink,
    last_poll_ms: Option<u64>,
    next_sweep_ms: u64,
    next_rejected_log_ms: u64,
    heartbeat_ms: u64,
    /// When this leader last sent heartbeats. Used both to report late ones and to limit a rest. It is `None` while
    /// this member does not lead, so that the time between two leaderships does not count as a delay.
    last_heartbeat_ms: Option<u64>,
}

impl Timers {
    pub(crate) fn new(now: Instant, heartbeat_ms: u64, election_ms: u64) -> Self {
        Self {
            ticks: TickClock::new(now, election_ms),
            rest: Rest::new(heartbeat_ms, election_ms),
            renewals: BatchTimer::new(election_ms),
            leader_link: LeaderLink::new(election_ms),
            last_poll_ms: None,
            next_sweep_ms: 0,
            next_rejected_log_ms: 0,
            heartbeat_ms,
            last_heartbeat_ms: None,
        }
    }
}

impl<Io: LogIo> Step<Event> for Mutex<RaftStage<Io>> {
    /// Runs an inline step. Returns whether to wake the Raft thread.
    fn step(&self, events: &mut Vec<Event>) -> bool {
        run_as("raft", || {
            let mut raft = lock(self);
            let next_step = raft.step(events, StepThread::Producer);
            // Wake the Raft thread if it would sleep past the next step.
            next_step.is_some_and(|next_step| next_step < raft.timers.ticks.wakes_at())
        })
    }
}

impl<Io: LogIo> RaftStage<Io> {
    /// Runs until the queue is closed and empty.
    pub(crate) fn run(self) {
        let queue = Arc::clone(&self.events);
        let raft = Arc::new(Mutex::new(self));
        queue.allow_inline_steps(&raft);
        let mut events = Vec::new();
        let mut wait = Duration::ZERO;
        while queue.take(&mut events, Some(wait)) != TakeResult::Closed {
            let mut raft = lock(&raft);
            let until_next_step = raft.step_with_timers(&mut events);
            wait = until_next_step + raft.begin_rest();
        }
        lock(&raft).log.close();
    }

    /// Lets a quiet member skip wake-ups (see `rest`). Returns how long the thread may sleep beyond its next tick.
    fn begin_rest(&mut self) -> Duration {
        self.timers.ticks.end_rest();
        let Some(until_ms) = self.rest_limit_ms(self.shared.now_ms()) else { return Duration::ZERO };
        // Times in milliseconds are rounded down. Without the `+ 1`, a limit that falls on a tick would seem to lie
        // just before that tick, and the rest would end one tick early.
        self.timers.ticks.begin_rest(self.shared.instant(until_ms + 1))
    }

    /// Returns the time until which the thread may sleep, or `None` if it needs every tick.
    fn rest_limit_ms(&self, now_ms: u64) -> Option<u64> {
        let timers = &self.timers;
        let until_ms = || timers.rest.until_ms(now_ms, &self.shared, timers.last_heartbeat_ms);
        if timers.rest.is_idle(now_ms) {
            return until_ms();
        }
        if !self.driver.has_applied_whole_log() || self.holds_back_writes() {
            return None;
        }

        // Writes change the state that a poll reads, so polls keep their usual interval.
        Some(until_ms()?.min(timers.last_poll_ms? + POLL_INTERVAL_MS))
    }

    /// Returns whether the member rests, although the last step has left it with work that needs regular ticks.
    fn must_end_rest(&self, now_ms: u64) -> bool {
        let Timers { ticks, rest, .. } = &self.timers;
        ticks.is_resting() && !rest.is_idle(now_ms) && (!rest.is_quiet(now_ms) || self.holds_back_writes())
    }

    /// Returns whether the lessor has work before the rest ends, as after a lease was shortened.
    fn would_oversleep_lessor(&self) -> bool {
        let ticks = &self.timers.ticks;
        let is_in_rest = |poll_ms| self.shared.instant(poll_ms) < ticks.wakes_at();
        ticks.is_resting()
            && self.shared.lessor.next_poll_ms(self.shared.term()).is_ok_and(|ms| ms.is_some_and(is_in_rest))
    }

    /// Returns whether any write waits for a later step, which no event may cause.
    fn holds_back_writes(&self) -> bool {
        self.turns.waiting() > 0 || self.driver.holds_back_writes()
    }

    /// Adds the ticks that a resting thread has slept through.
    fn add_slept_ticks(&mut self, now_ms: u64, inputs: &mut Vec<Input>) {
        if self.timers.ticks.is_resting() {
            for _ in 0..self.timers.ticks.take_slept(self.shared.host.now()) {
                inputs.push(Input::Tick);
            }
            self.shared.set_coarse_ms(now_ms);
        }
    }

    /// Handles the events and all due timers. Returns the time until the next step is due even without events.
    pub(crate) fn step_with_timers(&mut self, events: &mut Vec<Event>) -> Duration {
        let next_step = self.step(events, StepThread::Raft);
        self.timers.ticks.plan_wake_up(next_step);
        self.timers.ticks.wakes_at().saturating_duration_since(self.shared.host.now())
    }

    /// Drives Raft once, and returns when to step again without events. `None` means that the next tick is soon enough.
    /// Timer work may read the store, and so runs only on the Raft thread itself.
    fn step(&mut self, events: &mut Vec<Event>, thread: StepThread) -> Option<Instant> {
        let now_ms = self.shared.now_ms();
        let previous_health = self.health();
        let mut inputs = Vec::with_capacity(events.len() + SPARE_INPUTS);
        self.add_slept_ticks(now_ms, &mut inputs);
        events.iter().for_each(|event| self.timers.rest.observe(now_ms, event));

        let more_leases_expired = events.iter().any(|event| matches!(event, Event::MoreLeasesExpired));
        inputs.extend(self.release_renewals(now_ms, events));
        for event in events.drain(..) {
            inputs.extend(self.translate_event(now_ms, event));
        }

        // Add the inputs that this member produces itself.
        if more_leases_expired {
            self.propose_lease_commands(&mut inputs, |lessor, term| {
                lessor.due_expiry(term, &self.shared.throttle, now_ms).into_iter().collect()
            });
        }
        if thread == StepThread::Raft {
            self.run_timers(now_ms, &mut inputs);
        }
        // Propose the expensive writes whose client's turn has come.
        inputs.extend(self.release_writes(now_ms));
        let applied = self.shared.applied();
        if applied > self.reported_applied {
            self.reported_applied = applied;
            inputs.push(Input::Applied(applied));
        }

        let mut effects = self.driver.drive(now_ms, inputs);
        if effects.raft_status.leading {
            self.timers.leader_link.record_working();
        }
        if self.health() != previous_health {
            self.shared.publish_health(self.health());
        }
        if let Some(simulator) = &self.shared.host.simulator {
            simulator.raft_stepped(&effects);
        }

        // Apply may have advanced since `applied` was read.
        self.shared.raft_awaits_apply.store(effects.awaits_apply, SeqCst);
        let has_work = effects.more || (effects.awaits_apply && self.shared.applied() > applied);
        let has_lease_queries = !effects.lease_queries.is_empty();
        let next_step_ms = effects.next_step_ms;
        self.execute_snapshot_actions(now_ms, &mut effects);
        self.execute(now_ms, effects);

        // No event may follow that would start the round of these reads.
        if self.driver.holds_back_reads() {
            self.timers.rest.record_other_work(now_ms);
        }

        // The sleeping thread also needs a step to return to regular ticks.
        let must_wake = self.must_end_rest(now_ms) || (has_lease_queries && self.would_oversleep_lessor());
        let next_step_ms = if has_work || must_wake { Some(now_ms) } else { next_step_ms };
        next_step_ms.map(|ms| self.shared.instant(ms))
    }

    /// Returns the deferred renewals if their batch is due.
    fn release_renewals(&mut self, now_ms: u64, events: &[Event]) -> Option<Input> {
        let is_heartbeat =
            |event: &Event| matches!(event, Event::Message(message) if message.kind == MessageKind::Heartbeat);
        let sleeps_long = self.timers.rest.is_idle(now_ms) || self.timers.ticks.is_resting();
        let is_convenient = sleeps_long || events.iter().any(is_heartbeat);
        if !self.timers.renewals.take_due(now_ms, is_convenient) {
            return None;
        }

        let renewals = self.shared.deferred_renewals.take_before(now_ms, Vec::new());
        (!renewals.is_empty()).then_some(Input::LeaseQueries(renewals))
    }

    /// Returns the driver's judgement, together with what only the transport knows.
    fn health(&self) -> Health {
        let health = self.driver.health();
        Health { is_cut_off: health.is_cut_off || self.timers.leader_link.is_one_way(), ..health }
    }

    fn record_heartbeat(&mut self, now_ms: u64, leader: MemberId) {
        if self.transport.is_connected_to(leader) {
            self.timers.leader_link.record_working();
        } else {
            self.timers.leader_link.record_unanswered_heartbeat(now_ms);
        }
    }

    /// Converts an event to driver input, if it has any.
    fn translate_event(&mut self, now_ms: u64, event: Event) -> Option<Input> {
        Some(match event {
            Event::Propose(mut proposals) => {
                self.turns.hold_expensive(now_ms, &mut proposals);
                Input::Propose(proposals)
            }
            Event::TurnsEnded(tokens) => {
                self.turns.finish(now_ms, &tokens);
                return None;
            }
            Event::Read(tokens) => Input::Read(tokens),
            Event::Persisted(persisted) => Input::Persisted(persisted),
            Event::Message(message) => {
                if message.kind == MessageKind::Heartbeat {
                    self.record_heartbeat(now_ms, message.from);
                }
                // Messages that compare digests are handled here, and never reach Raft.
                let message = self.intercept_comparison(now_ms, message)?;
                // Forwarded ZooKeeper commands take their time from the leader's clock.
                Input::Message(leader_clock::stamp(message, || self.shared.host.wall_clock_ms()))
            }
            Event::LeaseQueries(queries) => {
                Input::LeaseQueries(self.shared.deferred_renewals.take_before(now_ms, queries))
            }
            Event::LeaseResponses(responses) => Input::LeaseResponses(responses),
            // `step` handles these events.
            Event::MoreLeasesExpired | Event::Applied => return None,
            Event::ExpiryAdmitted(term, _) if term != self.driver.raft_status().term => return None,
            Event::ExpiryAdmitted(term, expired) => self.lease_proposals(term, vec![Kind::LeaseExpire(expired)]),
            Event::TransferLeader(to, response) => return self.request_transfer(now_ms, to, response),
            Event::StepDown => Input::StepDown,
            Event::Unreachable(member) => Input::Unreachable(member),
            Event::ConnectionRefused(member) => Input::ConnectionRefused(member),
            Event::ConnectionResumed => Input::ConnectionResumed,
            Event::Unsent(message) => Input::Unsent(message),
            Event::SnapshotStaged(message) => Input::SnapshotStaged(message),
            Event::SnapshotOffered { to, snapshot } => Input::SnapshotOffered { to, snapshot },
            Event::SnapshotSent { to, ok } => Input::SnapshotSent { to, ok },
            Event::PeerOffers { member, last } => Input::PeerOffers { member, last },
            Event::Fetched { fetch, entries } => Input::Fetched { fetch, entries },
            Event::Reconfigured { index, effect } => Input::Reconfigured { index, effect },
        })
    }

    /// Starts a leadership transfer if this member leads, and `to` is a voter that could take over at once.
    /// `response` gets the result of that check, not the result of the transfer.
    fn request_transfer(
        &self,
        now_ms: u64,
        to: MemberId,
        response: oneshot::Sender<Result<(), Error>>,
    ) -> Option<Input> {
        let survey = self.driver.progress(now_ms).ok_or(Error::NotLeader);
        let permission = survey.and_then(|survey| survey.may_lead(to));
        let input = permission.is_ok().then_some(Input::TransferLeader(to));
        // The transfer proceeds even if the requester is gone.
        let _ = response.send(permission);
        input
    }

    /// Adds the due ticks, and does the periodic work that is due.
    fn run_timers(&mut self, now_ms: u64, inputs: &mut Vec<Input>) {
        let ticks = self.timers.ticks.take_due(self.shared.host.now());
        // After a rest, the periodic work is due even without ticks, because `add_slept_ticks` has taken them.
        if ticks == 0 && !self.timers.ticks.is_resting() {
            return;
        }

        inputs.extend((0..ticks).map(|_| Input::Tick));
        self.shared.set_coarse_ms(now_ms);
        self.propose_lease_commands(inputs, |lessor, term| lessor.due(term, &self.shared.throttle, now_ms));

        let rests_idle = self.timers.ticks.is_resting() && self.timers.rest.is_idle(now_ms);
        let interval_ms = if rests_idle { RESTING_POLL_INTERVAL_MS } else { POLL_INTERVAL_MS };
        // A restored cluster serves no client until a poll has proposed its revision bump.
        let is_urgent = !self.shared.readiness.is_open() && self.shared.readiness.get().awaits_bump;
        if is_urgent || self.timers.last_poll_ms.is_none_or(|last_ms| now_ms >= last_ms + interval_ms) {
            self.timers.last_poll_ms = Some(now_ms);
            self.poll_integrity(now_ms);
            self.propose_housekeeping(now_ms, inputs);
            inputs.extend(self.update_alarms(now_ms));
            inputs.extend(self.clear_quota_alarm(now_ms));
            self.poll_snapshots(now_ms, inputs);
        }

        if now_ms >= self.timers.next_sweep_ms {
            self.timers.next_sweep_ms = now_ms + SWEEP_MS;
            self.expire_writes(now_ms);
            self.shared.time_out_overdue_requests();
        }
    }

    /// Proposes the due lease commands. Runs on each tick and after revocations, so a mass expiry proceeds in small
    /// consecutive batches.
    fn propose_lease_commands(&self, inputs: &mut Vec<Input>, take_due: impl FnOnce(&Lessor, Term) -> Vec<Kind>) {
        let term = self.driver.raft_status().term;
        // Only a leader expires leases. It must first apply the entries of earlier terms, which may record a renewal.
        if !self.driver.has_applied_earlier_terms() {
            return;
        }

        let deletions = &self.shared.deletions;
        let mut due = Vec::new();
        for command in take_due(&self.shared.lessor, term) {
            match command {
                Kind::LeaseExpire(expired) if deletions.needs_measuring() => deletions.queue_expiry(term, expired),
                command => due.push(command),
            }
        }
        if !due.is_empty() {
            inputs.push(self.lease_proposals(term, due));
        }
    }

    fn lease_proposals(&self, term: Term, due: Vec<Kind>) -> Input {
        let encode = |command: Kind| {
            let mut note = None;
            if let Kind::LeaseExpire(expired) = &command {
                Stats::add(&self.shared.stats.leases_expired, expired.leases.len() as u64);
                note = self.shared.expiry_note(term, expired);
            }
            let mut entry = self.shared.entry(term, Default::default(), command);
            entry.header.get_or_insert_default().note = note;
            entry.encode_to_vec().into()
        };
        Input::ProposeAsLeader(due.into_iter().map(encode).collect())
    }

    /// Adds the due housekeeping proposals: first those that only a leader makes, and then those that every member
    /// makes about itself, such as publishing its name and client URLs.
    fn propose_housekeeping(&mut self, now_ms: u64, inputs: &mut Vec<Input>) {
        let term = self.driver.raft_status().term;
        let encode = |command| self.shared.entry(term, Default::default(), command).encode_to_vec().into();
        let published = &self.shared.published;
        let leading = self.driver.raft_status().leading;
        let mut leader_commands = self.housekeeping.of_leader(now_ms, published, leading);
        // After a crash, the bump may be among the entries of earlier terms.
        if self.shared.readiness.get().awaits_bump && self.driver.has_applied_earlier_terms() {
            leader_commands.extend(self.housekeeping.revision_bump(
                now_ms,
                self.shared.host.wall_clock_ms(),
                published,
            ));
        }
        if self.is_upgraded {
            leader_commands.iter_mut().for_each(limit_to_automatic_level);
        }
        if !leader_commands.is_empty() {
            inputs.push(Input::ProposeAsLeader(leader_commands.into_iter().map(encode).collect()));
        }

        if self.driver.raft_status().leader.is_some() && self.shared.readiness.get().replay != Replay::Running {
            let commands = self.housekeeping.of_member(now_ms, published);
            let proposals: Vec<_> =
                commands.into_iter().map(|command| Proposal::new(RequestToken::NONE, encode(command))).collect();
            if !proposals.is_empty() {
                inputs.push(Input::Propose(proposals));
            }
        }
    }

    /// Executes the effects in the order that `drive` requires.
    fn execute(&mut self, now_ms: u64, mut effects: Effects) {
        self.publish_leadership(now_ms, &effects);
        let shared = &self.shared;
        let lease_responses = shared.pending_queries.step(&shared.lessor, now_ms, shared.applied(), &mut effects);
        shared.send_lease_responses(lease_responses);
        if effects.too_slow {
            Stats::add(&self.shared.stats.slow_disk_transfers, 1);
            tracing::warn!(target: "conclave", "transferring leadership because this member's disk is much slower than its peers'");
        }

        // Pass work to the peers and the other stages.
        self.track_heartbeats(now_ms, &effects.send);
        self.transport.send(effects.send);
        if let Some(persist) = effects.persist {
            self.shared.prefetcher.offer(&persist.batch.entries);
            self.log.push(persist);
        }
        for fetch in effects.fetch {
            self.catch_up_reader.push(fetch);
        }
        if !effects.committed.is_empty() {
            self.apply.push(ApplyItem::Entries(effects.committed));
        }

        // Answer the requests that need no log entry.
        if let Some(reads) = effects.reads {
            self.shared.confirm_reads(reads, &mut self.by_runtime);
        }
        if !effects.expired_reads.is_empty() {
            Stats::add(&self.shared.stats.slow_reads, 1);
            self.shared.pending_queries.forget(effects.expired_reads);
        }
        if !effects.rejected.is_empty() {
            Stats::add(&self.shared.stats.proposals_failed, effects.rejected.len() as u64);
            let outcomes = effects.rejected.into_iter().map(|(token, error)| (token, Outcome::Response(Err(error))));
            self.shared.deliver(outcomes, &mut self.by_runtime);
        }
        if !effects.lease_responses.is_empty() {
            let outcomes = effects.lease_responses.into_iter().map(|(token, lease)| (token, Outcome::Lease(Ok(lease))));
            self.shared.deliver(outcomes, &mut self.by_runtime);
        }

        if let Some((from, reason)) = effects.invalid_messages.first() {
            Stats::add(&self.shared.stats.messages_rejected, effects.invalid_messages.len() as u64);
            if now_ms >= self.timers.next_rejected_log_ms {
                self.timers.next_rejected_log_ms = now_ms + REJECTED_LOG_MS;
                tracing::warn!(target: "conclave", from = %format_args!("{:x}", from.0), reason, "rejected a Raft message");
            }
        }
    }

    /// Tells the handles and the apply stage who leads, and updates `is_leading`, which `track_heartbeats` reads.
    ///
    /// This must precede sending the step's messages. It is where local reads are disabled, and a vote that left
    /// earlier could elect a leader whose writes those reads would miss (see `handle`).
    fn publish_leadership(&mut self, now_ms: u64, effects: &Effects) {
        let status = effects.raft_status;
        self.shared.publish_raft_status(status, effects.local_reads_from);
        self.shared.set_connected_since(effects.connected_since_ms);
        // Calls that waited while this member was cut off must not propose. Their clients may have given up and written
        // newer values through another member.
        self.shared.calls_overtaken_before_ms.store(effects.calls_overtaken_before_ms, Relaxed);
        self.shared.readiness.set_replay(effects.replay, || self.awaits_bump());
        // Note the alarms from before the start at once, or an administrator's next one would pass for one of them.
        // None is due to be cleared yet.
        if effects.replay == Replay::Done && self.quota_alarms.as_ref().is_some_and(|seen| !seen.knows_earlier_alarms) {
            self.clear_quota_alarm(now_ms);
        }

        if status.leader != self.last_leader {
            self.last_leader = status.leader;
            if let Some(leader) = status.leader {
                self.shared.record_new_leader(now_ms);
                Stats::add(&self.shared.stats.leader_changes, 1);
                tracing::info!(target: "conclave", term = status.term.0, leader = %format_args!("{:x}", leader.0), "leader");
            } else {
                self.shared.record_lost_leader(now_ms);
                tracing::warn!(target: "conclave", term = status.term.0, "no leader");
            }
        }

        if status.leading != self.is_leading {
            self.is_leading = status.leading;
            // Queued before the new term's committed entries, which arrive in a later step.
            let item = if status.leading { ApplyItem::Promoted(status.term) } else { ApplyItem::Demoted };
            self.apply.push(item);
        }
    }

    /// Returns whether clients could still see the revision from before a restore's bump.
    fn awaits_bump(&self) -> bool {
        let view = self.shared.published.load();
        // Apply publishes its view first, and its index only once the watch hub knows the revision too.
        let is_being_published = self.shared.readiness.get().awaits_bump && self.shared.applied() < view.applied;
        is_being_published || bump::is_pending(&view.view)
    }

    /// Records when this leader sends heartbeats, and reports late ones.
    fn track_heartbeats(&mut self, now_ms: u64, send: &[Message]) {
        if !self.is_leading {
            self.timers.last_heartbeat_ms = None;
        } else if send.iter().any(|message| message.kind == MessageKind::Heartbeat) {
            let since_ms = self.timers.last_heartbeat_ms.map_or(0, |last_ms| now_ms - last_ms);
            self.timers.last_heartbeat_ms = Some(now_ms);
            if since_ms > LATE_HEARTBEAT_INTERVALS * self.timers.heartbeat_ms {
                Stats::add(&self.shared.stats.late_heartbeats, 1);
                tracing::warn!(target: "conclave", since_ms, "this leader sent heartbeats late; it is overloaded");
            }
        }
    }
}

/// Keeps an upgraded leader from raising the [feature level](conclave_state::version) so far that the
/// upgrade is finalized and cannot be rolled back.
///
/// Housekeeping takes a new cluster straight to the highest level. It knows only the replicated state, in which a
/// cluster looks new until all its initial members have started. So an old cluster whose third member never started
/// would be finalized as soon as that member is started or removed. The leader's data directory shows that the cluster
/// is older. Once the lower level is applied, the cluster no longer looks new to any member.
fn limit_to_automatic_level(command: &mut Kind) {
    if let Kind::AgreedLevel(agreed) = command {
        agreed.level = agreed.level.min(LAST_AUTOMATIC_LEVEL);
    }
}

//! Drives Raft one step at a time, turning inputs into effects. Uses no thread, clock or disk.
//!
//! The Raft thread and the simulator are the only callers, and all calls to [`super::core`] are in this module. A
//! step's effects must be executed in this order:
//!
//! 1. Publish [`Effects::raft_status`]. This disables local reads before sending a vote that could elect another leader.
//! 2. Pass [`Effects::lease_queries`] to the pending lease queries. This extends deadlines before sending the round
//!    that confirms leadership.
//! 3. Send [`Effects::send`] immediately. It holds a leader's entries, which need not wait for its own sync (Raft
//!    thesis 10.2.1), and messages that depend on no durable state.
//! 4. Pass [`Effects::persist`] to the log thread, in order. Its held messages are released only by the [`Persisted`]
//!    that the log creates after syncing.
//! 5. Pass [`Effects::install`] and then [`Effects::committed`] to the apply thread. Raft returns only locally
//!    persisted entries, and a snapshot is installed only once the restarted log is durable.
//!
//! A *round* is one ReadIndex exchange, in which a quorum confirms that the leader still leads. A *lease query* asks
//! the leader to renew a lease or to report its remaining time. A snapshot is *staged* once its complete file is on
//! this member's disk. If Raft accepts the snapshot, the log *restarts*: it begins anew after the snapshot's index.

mod deferred_commits;
mod disk_space;
mod leases;
mod membership;
mod output;
mod propose;
mod recovery;
mod replay;
mod slow_disk;
mod steps;
mod transfer;

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_state::{error::Error, snapshot::SnapshotMeta, state::Reconfigured};
use conclave_storage::{
    fs::LogIo,
    mutants::{self, Mutant},
    types::{LogIndex, MemberId},
};

use self::{
    deferred_commits::DeferredCommits, disk_space::DiskSpace, output::TermSyncBarrier, recovery::RecoveryRequests,
    replay::ReplayTarget, slow_disk::SlowDisk, steps::StepNumbers, transfer::Transfer,
};
use super::{
    batching::ProposalBatcher,
    catch_up::{DeferredAppends, Followers, SnapshotDecision, SnapshotInstall},
    conf_changes::Changes,
    core::{Core, CoreConfig, FeedConfig, Fetch, RaftStart, RaftStartError, RaftStatus},
    links::Links,
    message::{LeaseQuery, LeaseTime, Message, MessageKind},
    proposals::Proposals,
    reads::Reads,
    request::RequestToken,
};
use crate::{
    lease::{
        forward::{LeaseQueries, fresh_ms},
        pending_queries::{AddressedResponse, ReceivedQuery},
    },
    log::{HardState, LogBatch, LogEntry, LogReader, Persisted},
};

pub use self::{recovery::RecoveryTarget, replay::Replay};
pub use super::call::Proposal;

/// Interval between [`Input::Tick`] events.
pub const TICK_MS: u64 = 10;

/// A follower defers appends while more committed entries than this are unapplied. etcd's leader rejects proposals at
/// the same lag.
const MAX_UNAPPLIED: u64 = 5_000;
/// The same limit in bytes of in-memory entries, enforced only while applying can free some. A quarter of a leader's
/// uncommitted limit.
const MAX_UNAPPLIED_BYTES: usize = 128 << 20;

/// With this many reads waiting for a round, peers' lease queries are dropped and must be retried. Each lease query
/// waits as one read. This is twice `lease::pending_queries::MAX_PENDING`, which leaves room for as many other reads.
const MAX_READS: usize = 1 << 17;

/// Election options.
#[derive(Clone, Copy, Debug)]
pub struct Elections {
    /// Starts the first election almost one timeout sooner.
    pub early: bool,
    /// Enables PreVote (Raft thesis, 9.6). Without it, a member returning from a partition has a higher term and forces
    /// a new election.
    pub pre_vote: bool,
}

/// Settings of a [`Driver`].
#[derive(Clone, Copy, Debug)]
pub struct DriverConfig {
    pub member: MemberId,
    /// Chosen at random on each start.
    pub boot: u64,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    /// How long a client waits for a proposal. One that finds no leader in this time is dropped.
    pub proposal_timeout_ms: u64,
    /// Limits on catching up followers from memory and from disk.
    pub feed: FeedConfig,
    pub elections: Elections,
    /// Decides the election timeouts.
    pub seed: u64,
}

/// An event that can advance Raft.
#[derive(Debug)]
pub enum Input {
    /// [`TICK_MS`] has elapsed.
    Tick,
    Message(Message),
    Propose(Vec<Proposal>),
    /// Proposals valid only in the current term, such as expiries. Dropped unless this member leads.
    ProposeAsLeader(Vec<Bytes>),
    /// Requests waiting for a linearizable read.
    Read(Vec<RequestToken>),
    /// Lease queries from local handlers.
    LeaseQueries(Vec<LeaseQuery>),
    /// This leader's responses to lease queries.
    LeaseResponses(Vec<AddressedResponse>),
    Persisted(Persisted),
    Applied(LogIndex),
    /// The apply result of a configuration change. Arrives for each change in order, and Raft's applied index stays
    /// below the change until then.
    Reconfigured {
        index: LogIndex,
        effect: Reconfigured,
    },
    /// Transfers leadership to the member, if this one leads.
    TransferLeader(MemberId),
    /// Transfers leadership to the best voter, if this member leads.
    StepDown,
    /// Recent messages to the member may be lost.
    Unreachable(MemberId),
    /// Nothing is listening at the member's address, so its process has probably exited.
    ConnectionRefused(MemberId),
    /// A peer's connection delivers data again after a stall, so its next messages may be old.
    ConnectionResumed,
    /// These proposals were not sent because there is no connection.
    Unsent(Message),
    /// A peer reported its last log index in the handshake.
    PeerOffers {
        member: MemberId,
        last: LogIndex,
    },
    /// The result of an [`Effects::fetch`]. May hold fewer entries than requested, or none.
    Fetched {
        fetch: Fetch,
        entries: Vec<LogEntry>,
    },
    /// The snapshot for this message has been staged locally.
    SnapshotStaged(Message),
    /// A snapshot was opened for a follower.
    SnapshotOffered {
        to: MemberId,
        snapshot: SnapshotMeta,
    },
    /// A snapshot transfer succeeded or failed, and the snapshot is closed.
    SnapshotSent {
        to: MemberId,
        ok: bool,
    },
}

/// Messages that may be sent only once their batch is durable.
#[derive(Debug, Default)]
pub struct Held {
    /// The step whose sync releases the messages.
    step: u64,
    messages: Vec<Message>,
}

impl Held {
    /// Releases the messages for sending.
    ///
    /// # Panics
    /// Panics if `persisted` is for an earlier batch, since the messages would acknowledge unsynced data.
    #[must_use]
    pub fn release(self, persisted: &Persisted) -> Vec<Message> {
        // `ready()` is the number of the last step whose batch the log has synced.
        assert!(self.messages.is_empty() || persisted.ready() >= self.step, "held messages wait for their own sync");
        self.messages
    }

    /// Adds the messages of a later batch that shares this one's sync.
    pub fn merge(&mut self, later: Self) {
        self.step = later.step;
        self.messages.extend(later.messages);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}

/// A batch for the log thread, with the messages that wait for it.
#[derive(Debug)]
pub struct Persist {
    pub batch: LogBatch,
    pub held: Held,
}

/// Reads that may be answered once `index` is applied.
#[derive(Debug)]
pub struct ConfirmedReads {
    pub index: LogIndex,
    pub tokens: Vec<RequestToken>,
}

/// The actions requested by a step, to be executed in field order.
#[derive(Debug, Default)]
pub struct Effects {
    pub raft_status: RaftStatus,
    /// Whether this member has applied enough since its start to serve clients.
    pub replay: Replay,
    /// Set if the leader is the only member. Reads need no round once this index is applied.
    pub local_reads_from: Option<LogIndex>,
    /// Lease queries for this leader to execute. Each is later confirmed through `reads`.
    pub lease_queries: Vec<(RequestToken, ReceivedQuery)>,
    pub send: Vec<Message>,
    pub persist: Option<Persist>,
    /// Raft's decision on the staged snapshot.
    pub snapshot: Option<SnapshotDecision>,
    /// The staged snapshot, to install before applying `committed`.
    pub install: Option<SnapshotMeta>,
    pub committed: Vec<LogEntry>,
    /// Followers that need a snapshot opened. Repeated until one is.
    pub wants_snapshot: Vec<MemberId>,
    /// Recovering members that need a snapshot, with its minimum index. Repeated while they need it.
    pub recoveries: Vec<RecoveryTarget>,
    /// Entries on disk that followers need. Each of these is to be answered with [`Input::Fetched`], in any order.
    pub fetch: Vec<Fetch>,
    pub reads: Option<ConfirmedReads>,
    /// Reads that timed out without a read index.
    pub expired_reads: Vec<RequestToken>,
    pub rejected: Vec<(RequestToken, Error)>,
    /// Responses to local handlers' lease queries.
    pub lease_responses: Vec<(RequestToken, Option<LeaseTime>)>,
    /// Senders of rejected invalid messages, with the reasons.
    pub invalid_messages: Vec<(MemberId, &'static str)>,
    /// Since when this member has been continuously connected to its leader or, as leader, to a quorum. `None` if it is
    /// not.
    pub connected_since_ms: Option<u64>,
    /// A call that began before this time waited while this member was cut off, and must not propose. Its client may
    /// have given up and written a newer value through another member, which the call would undo (`raft::isolation`).
    pub calls_overtaken_before_ms: u64,
    /// This leader has started a leadership transfer because its disk is slow.
    pub too_slow: bool,
    /// There is more to do: call again at once, even without input.
    pub more: bool,
    /// Call again by this time, even without input.
    pub next_step_ms: Option<u64>,
}

/// Drives one member's Raft instance.
pub struct Driver<Io: LogIo> {
    member: MemberId,
    core: Core<Io>,
    /// The status at the end of the last step.
    raft_status: RaftStatus,
    /// The status changed after the last step had started its ReadIndex round, so Raft may have dropped that round.
    must_retry_reads: bool,
    /// The end of the log in the step in which this member became leader. All entries of earlier terms are below it.
    term_begins: LogIndex,

    // Requests that wait for Raft or for a leader.
    proposals: Proposals,
    batcher: ProposalBatcher,
    queued_changes: Changes,
    reads: Reads,
    lease_queries: LeaseQueries,
    recoveries: RecoveryRequests,
    /// The last token issued for a lease query or recovery round.
    last_query_token: u64,

    // Progress of the log.
    steps: StepNumbers,
    /// Remembers which step writes the latest term to disk.
    term_barrier: TermSyncBarrier,
    /// A commit index that is not worth a sync of its own. It is written with the next batch.
    lazy_hard_state: Option<HardState>,
    deferred_appends: DeferredAppends,

    // Progress of apply.
    deferred_commits: DeferredCommits,
    applied: LogIndex,
    /// The applied index last reported to Raft.
    reported_applied: LogIndex,
    /// Committed membership changes whose outcome apply has yet to report.
    applying_changes: VecDeque<LogIndex>,
    snapshot_install: SnapshotInstall,
    /// The entry that this member must apply before it serves clients. `None` once it is reached.
    replay_target: Option<ReplayTarget>,

    // Health of this member and its peers.
    links: Links,
    connected_since_ms: Option<u64>,
    followers: Followers,
    slow_disk: SlowDisk,
    space: DiskSpace,
    transfer: Transfer,
}

/// The local and forwarded proposals among a step's inputs.
#[derive(Default)]
struct StepProposals {
    local: Vec<Proposal>,
    forwarded: Vec<Message>,
}

impl<Io: LogIo> Driver<Io> {
    /// Creates a driver. A sole voter campaigns immediately.
    ///
    /// # Errors
    /// Fails if Raft cannot start from the state on disk.
    pub fn new(config: DriverConfig, start: &RaftStart, reader: LogReader<Io>) -> Result<Self, RaftStartError> {
        let ticks = |ms: u64| usize::try_from(ms.div_ceil(TICK_MS)).map_err(|_| RaftStartError::IntervalTooLong(ms));
        let core_config = CoreConfig {
            member: config.member,
            heartbeat_ticks: ticks(config.heartbeat_ms)?,
            election_ticks: ticks(config.election_ms)?,
            pre_vote: config.elections.pre_vote,
            feed: config.feed,
            seed: config.seed,
        };
        let mut core = Core::new(core_config, start, reader)?;

        let last_entry = (core.last_index(), core.term_at(core.last_index()));
        if core.raft_status().sole {
            core.campaign();
        } else if config.elections.early && config.elections.pre_vote {
            // Without PreVote, an early campaign would raise the term and depose a working leader.
            core.shorten_first_election();
        }

        let DriverConfig { member, boot, proposal_timeout_ms: timeout_ms, election_ms, heartbeat_ms, .. } = config;
        Ok(Self {
            core,
            reads: Reads::new(member, boot, timeout_ms, fresh_ms(election_ms)),
            proposals: Proposals::new(member, boot, start.boot, timeout_ms, election_ms),
            lease_queries: LeaseQueries::new(boot, timeout_ms, fresh_ms(election_ms)),
            links: Links::new(election_ms, heartbeat_ms),
            member,
            raft_status: RaftStatus::default(),
            must_retry_reads: false,
            connected_since_ms: None,
            last_query_token: 0,
            term_begins: LogIndex(0),
            applied: start.applied,
            reported_applied: start.applied,
            queued_changes: Changes::new(timeout_ms),
            applying_changes: VecDeque::new(),
            deferred_commits: DeferredCommits::default(),
            lazy_hard_state: None,
            snapshot_install: SnapshotInstall::default(),
            deferred_appends: DeferredAppends::default(),
            followers: Followers::default(),
            recoveries: RecoveryRequests::new(timeout_ms),
            batcher: ProposalBatcher::default(),
            slow_disk: SlowDisk::new(heartbeat_ms, election_ms),
            space: DiskSpace::new(election_ms),
            transfer: Transfer::new(heartbeat_ms, election_ms),
            steps: StepNumbers::default(),
            term_barrier: TermSyncBarrier::default(),
            replay_target: Some(ReplayTarget::new(last_entry, election_ms)),
        })
    }

    /// Runs one step and returns its effects. `now_ms` must not decrease.
    pub fn drive(&mut self, now_ms: u64, inputs: impl IntoIterator<Item = Input>) -> Effects {
        let mut effects = Effects::default();
        let mut proposals = StepProposals::default();
        for input in inputs {
            self.handle_input(now_ms, input, &mut proposals, &mut effects);
        }
        self.resume_deferred_appends();

        // Submit requests after all inputs, so that they form one batch and go to the latest known leader.
        self.propose(now_ms, proposals, &mut effects);
        self.propose_next_change(now_ms, &mut effects);
        self.send_lease_queries(now_ms, &mut effects);
        let status_changed = self.record_status(&mut effects);
        // Raft may have dropped the open round if the status changed, in this step or at the end of the previous one.
        let retry_reads = self.must_retry_reads || status_changed;
        if let Some(context) = self.reads.begin(now_ms, retry_reads, &mut effects.expired_reads) {
            self.core.read_index(context);
        }

        // Sort Raft's output into work for the network, the log and apply.
        if let Some(ready) = self.core.take_output() {
            self.handle_ready(now_ms, ready, &mut effects);
        }
        effects.committed = self.deferred_commits.release(self.steps.durable);
        // The committed entries can show that a proposal was lost. If it may be submitted again, that needs a new step.
        let resubmit = self.proposals.committed(now_ms, &effects.committed, &mut effects.rejected);

        // Taking the output may have advanced the commit index, so refresh the published status.
        self.must_retry_reads = self.record_status(&mut effects);
        if self.detect_slow_disk(now_ms) {
            effects.too_slow = self.transfer_leadership(now_ms);
        }
        effects.replay = self.replay(now_ms);
        effects.install = self.snapshot_install.take_install();
        effects.wants_snapshot = self.core.take_snapshot_requests();
        effects.fetch = self.core.take_fetches();
        effects.connected_since_ms = self.connected_since_ms;
        effects.more = self.core.has_more() || self.must_retry_reads || resubmit;
        effects
    }

    /// Handles one input. Client proposals are only collected in `proposals`.
    fn handle_input(&mut self, now_ms: u64, input: Input, proposals: &mut StepProposals, effects: &mut Effects) {
        match input {
            Input::Tick => self.tick(now_ms),
            Input::Message(message) => self.handle_message(now_ms, message, proposals, effects),
            Input::Propose(batch) if proposals.local.is_empty() => proposals.local = batch,
            Input::Propose(batch) => proposals.local.extend(batch),
            // Planted defect for tests: treat them like a client's proposals, which can reach a later leader.
            Input::ProposeAsLeader(commands) if mutants::is(Mutant::StaleExpiry) => {
                proposals.local.extend(commands.into_iter().map(|data| Proposal::new(RequestToken::NONE, data)));
            }
            Input::ProposeAsLeader(commands) => {
                if self.core.raft_status().leading && !commands.is_empty() {
                    // A rejection is harmless, because the proposer retries.
                    let _ = self.core.propose(commands.into_iter());
                }
            }
            Input::Read(tokens) => self.reads.add(now_ms, tokens),
            Input::LeaseQueries(queries) => self.lease_queries.add(now_ms, queries),
            Input::LeaseResponses(responses) => self.route_lease_responses(now_ms, responses, effects),
            Input::Persisted(persisted) => self.handle_persisted(&persisted),
            Input::Applied(index) => {
                assert!(index >= self.applied, "the applied index never decreases");
                self.applied = index;
                self.report_applied();
            }
            Input::Reconfigured { index, effect } => self.handle_reconfigured(now_ms, index, effect, effects),
            Input::TransferLeader(to) => {
                self.transfer.cancel();
                self.core.transfer_leader(to);
            }
            Input::StepDown => {
                self.transfer_leadership(now_ms);
            }
            Input::Unreachable(member) => {
                self.links.disconnected(member);
                self.core.unreachable(member);
            }
            Input::ConnectionRefused(member) => {
                self.links.connection_refused(member, now_ms);
                self.proposals.isolation.connection_refused(member);
            }
            Input::ConnectionResumed => self.proposals.isolation.connection_resumed(now_ms),
            Input::Unsent(message) => {
                let term = self.core.raft_status().term;
                self.proposals.handle_returned(now_ms, message, term, &mut effects.rejected);
            }
            Input::PeerOffers { member, last } => self.core.peer_offers(member, last),
            Input::Fetched { fetch, entries } => self.core.fetched(fetch, entries),
            Input::SnapshotOffered { to, snapshot } => self.core.offer_snapshot(to, Some(snapshot)),
            Input::SnapshotSent { to, ok } => {
                // Withdraw the offer, because the snapshot is closed.
                self.core.offer_snapshot(to, None);
                self.core.snapshot_sent(to, ok);
            }
            Input::SnapshotStaged(message) => effects.snapshot = self.offer_staged_snapshot(message),
        }
    }

    fn tick(&mut self, now_ms: u64) {
        self.connected_since_ms = self.connected_since(now_ms);
        self.supervise_transfer(now_ms);

        // Until the log restarts after a snapshot, which takes one sync, Raft must not campaign: it would read
        // discarded entries. raft-rs also panics if a sole voter campaigns with unsynced entries.
        let sole_voter_is_syncing = !self.raft_status.leading && self.raft_status.sole && self.steps.is_syncing();
        if !self.snapshot_install.is_pending() && !sole_voter_is_syncing {
            self.handle_leader_exit(now_ms);
            self.core.tick();
        }
    }

    /// Passes deferred appends to Raft for as long as apply keeps up.
    fn resume_deferred_appends(&mut self) {
        while !self.deferred_appends.is_empty() && !self.is_behind() {
            let Some(message) = self.deferred_appends.pop() else { break };
            // The leader may have changed while the message was deferred.
            if self.core.admit(&message).is_ok() && !self.snapshot_install.is_pending() {
                self.core.step(message);
            }
        }
    }

    /// Handles a peer message, passing Raft messages to Raft.
    fn handle_message(&mut self, now_ms: u64, message: Message, proposals: &mut StepProposals, effects: &mut Effects) {
        if let Err(reason) = self.core.admit(&message) {
            effects.invalid_messages.push((message.from, reason));
            return;
        }
        if matches!(message.kind, MessageKind::RecoverRequest | MessageKind::RecoverResponse | MessageKind::Recovered) {
            return self.handle_recovery(now_ms, &message, effects);
        }

        if self.core.has_member(message.from) {
            self.links.record_contact(message.from, now_ms);
            self.followers.record_contact(message.from, now_ms);
        }
        if message.term >= self.core.term() {
            let log_end = || (self.core.term_at(self.core.last_index()), self.core.last_index());
            self.proposals.isolation.record_message(now_ms, &message, log_end);
        }

        match message.kind {
            // Appends wait while apply is behind, and never overtake those that already wait.
            MessageKind::Append if !self.deferred_appends.is_empty() || self.is_behind() => {
                self.deferred_appends.put(message)
            }
            MessageKind::Propose => proposals.forwarded.push(message),
            MessageKind::ProposeRejected => {
                let term = self.core.raft_status().term;
                self.proposals.handle_returned(now_ms, message, term, &mut effects.rejected);
            }
            MessageKind::LeaseQuery => {
                let status = self.core.raft_status();
                // A query that is not queued is dropped. The requester retries with the current leader.
                if status.leading && status.term == message.term && self.reads.pending() < MAX_READS {
                    self.queue_lease_queries(now_ms, message.from, message.lease_queries(), effects);
                }
            }
            MessageKind::LeaseQueryResponse => {
                self.lease_queries.handle_responses(now_ms, message.lease_responses(), &mut effects.lease_responses)
            }
            // The Raft thread handles these directly.
            MessageKind::CompareRequest | MessageKind::CompareResponse => {}
            // Raft sees a snapshot only once it is staged, and then no messages until the log restarts after it. Peers
            // resend them.
            MessageKind::Snapshot => {}
            _ if self.snapshot_install.is_pending() => {}
            MessageKind::HeartbeatResponse => {
                let from = message.from;
                self.space.record_report(&message);
                self.core.step(message);
                self.resend_timeout_now(from, effects);
            }
            _ => self.core.step(message),
        }
    }

    fn other_voters(&self) -> impl Iterator<Item = MemberId> {
        self.core.peers().filter(|(_, votes)| *votes).map(|(member, _)| member)
    }

    fn connected_since(&self, now_ms: u64) -> Option<u64> {
        let status = self.core.raft_status();
        if status.leading {
            return self.links.quorum_since_ms(self.other_voters(), now_ms);
        }
        self.links.since_ms(status.leader?, now_ms)
    }

    /// Skips the election timeout if the leader's process has exited.
    fn handle_leader_exit(&mut self, now_ms: u64) {
        let status = self.core.raft_status();
        let Some(leader) = status.leader else { return };
        if !status.leading && self.links.take_down_event(leader, now_ms) {
            self.core.forget_leader();
        }
    }

    /// Returns whether this follower has too much left to apply.
    fn is_behind(&self) -> bool {
        let status = self.core.raft_status();
        let unapplied = status.commit.0.saturating_sub(self.applied.0);
        let uses_too_much_memory = unapplied > 0 && self.core.memory_bytes() > MAX_UNAPPLIED_BYTES;
        !status.leading && (unapplied > MAX_UNAPPLIED || uses_too_much_memory)
    }

    fn handle_persisted(&mut self, persisted: &Persisted) {
        let synced_step = persisted.ready();
        let completed = self.steps.record_sync(synced_step);
        self.core.persisted(completed);

        if let Some(index) = self.snapshot_install.persisted(self.steps.durable) {
            // Report the snapshot's index as applied, so that Raft never reads discarded entries. If this member
            // becomes leader, its new entries wait for the install.
            self.reported_applied = index;
            self.core.applied(index);
        }
    }

    /// Offers a staged snapshot to Raft, which ignores it if it has already committed or stored that index.
    fn offer_staged_snapshot(&mut self, message: Message) -> Option<SnapshotDecision> {
        let snapshot = message.snapshot.clone()?;
        let can_install = !self.snapshot_install.is_in_progress(self.applied) && !self.core.has_accepted_snapshot();
        if can_install && message.kind == MessageKind::Snapshot && self.core.admit(&message).is_ok() {
            self.core.step(message);
        }

        let is_accepted = can_install && self.core.has_accepted_snapshot();
        Some(if is_accepted { SnapshotDecision::Accepted(snapshot) } else { SnapshotDecision::Ignored(snapshot) })
    }

    /// Copies Raft's status to `self` and `effects`, and sets `term_begins` if this member has just become leader.
    ///
    /// Returns whether the leader, the term or `term_committed` has changed since the last call. Raft drops a round
    /// while there is no leader that has committed an entry in its term, so waiting reads must then be retried.
    fn record_status(&mut self, effects: &mut Effects) -> bool {
        let status = self.core.raft_status();
        let previous = std::mem::replace(&mut self.raft_status, status);
        if status.leading && (!previous.leading || previous.term != status.term) {
            // At election, the leader's first entry is the last in its log, and this step's proposals come after it.
            // Any index in its own term is recent enough for reads.
            self.term_begins = self.core.last_index();
            self.space.forget_reports();
        }
        effects.raft_status = status;

        // A learner that has applied further may already have responded to a client, as may a voter added by an entry
        // not yet applied here. So a sole voter reads locally only if it has no peers at all.
        let alone = status.sole && self.core.peers().next().is_none();
        // The mutant is a planted defect for tests, with which every leader reads locally.
        let reads_locally = status.leading && (alone || mutants::is(Mutant::ReadWithoutQuorum));
        effects.local_reads_from = reads_locally.then_some(self.term_begins);

        status.leader != previous.leader
            || status.term != previous.term
            || status.term_committed != previous.term_committed
    }

    /// Returns whether this member leads and has applied all entries of earlier terms. Only then may it expire leases,
    /// since those entries may record a renewal.
    #[must_use]
    pub fn has_applied_earlier_terms(&self) -> bool {
        self.raft_status.leading && self.raft_status.term_committed && self.applied >= self.term_begins
    }

    /// Returns the Raft status after the last step.
    #[must_use]
    pub fn raft_status(&self) -> RaftStatus {
        self.raft_status
    }
}

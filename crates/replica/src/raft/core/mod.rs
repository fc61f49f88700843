//! Wraps raft-rs in Conclave's own types. Only this file names `RawNode`, and no raft-rs type leaves this module.
//!
//! [`Core::take_output`] and [`Core::persisted`] encapsulate the call order that raft-rs requires: take a `Ready`, make its
//! entries readable, call `advance_append_async`, and report its number once it is durable.
//!
//! raft-rs draws election timeouts from the thread's random generator. Each such value is replaced with one from a
//! seeded generator, so that the seed determines a simulated run.
//!
//! No peer message may crash raft-rs: `admit` rejects those that would violate its assertions.
//!
//! In raft-rs, `prs()` is the configuration with each member's replication progress, and `promotable()` means that this
//! member is a voter. A follower's `election_elapsed` counts the ticks since it heard from its leader. Below the *base*
//! timeout, `election_timeout()`, it refuses to vote for others. At the *randomized* timeout, which is between one and
//! two base timeouts, it campaigns. This file brings elections forward by changing the count and the randomized timeout.

mod admit;
mod contracts;
mod convert;
mod error;
mod feed;
mod membership;
mod read_index;
mod slow_votes;
mod storage;

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_state::snapshot::SnapshotMeta;
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId, Term},
};
use raft::{RawNode, ReadOnlyOption, SnapshotStatus, StateRole, eraftpb};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use self::{feed::Feed, slow_votes::SlowVotes, storage::Storage};
use super::message::{Extension, Message, MessageKind};
use crate::log::{HardState, LogEntry, LogReader};

pub(crate) use self::{
    admit::MAX_LEASE_QUERIES,
    membership::{requested_change, with_readiness},
};
pub use self::{
    error::{InvalidChange, RaftStartError},
    feed::{FeedConfig, Fetch},
    membership::unwrap_change,
};

/// Largest append message, in bytes of entries. raft-rs's default would send one entry per message.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
/// Maximum in-flight append messages per follower, for at most 64 MiB in total.
const MAX_INFLIGHT_MESSAGES: usize = 64;
/// Uncommitted bytes at which a leader rejects proposals. A last resort: it exceeds the in-flight limits of all members
/// combined (see `request`).
const MAX_UNCOMMITTED_BYTES: u64 = 512 << 20;
/// Maximum bytes of committed entries returned per step, to keep steps short.
const MAX_COMMITTED_BYTES: u64 = 8 << 20;

/// This member's Raft settings. Times are in ticks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoreConfig {
    pub(crate) member: MemberId,
    pub(crate) heartbeat_ticks: usize,
    pub(crate) election_ticks: usize,
    pub(crate) pre_vote: bool,
    pub(crate) feed: FeedConfig,
    pub(crate) seed: u64,
}

/// The Raft state found on disk at start-up, clamped to be consistent (see `startup::reconcile`).
#[derive(Clone, Debug)]
pub struct RaftStart {
    pub hard_state: HardState,
    pub applied: LogIndex,
    /// This member's boot count, which is the epoch of its Raft log.
    pub boot_count: u64,
    /// The encoded membership, from [`first_conf_state`] or a later change.
    pub conf_state: Vec<u8>,
}

/// This member's Raft status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub term: Term,
    pub leader: Option<MemberId>,
    /// This member is the leader.
    pub leading: bool,
    /// This member has a vote.
    pub voter: bool,
    /// This member is the only voter of the applied configuration.
    pub sole: bool,
    pub commit: LogIndex,
    /// An entry of this term is known to be committed. Until then the leader's commit index may be stale, so it serves
    /// no reads.
    pub term_committed: bool,
}

/// The contents of one raft-rs `Ready`. A *step* here is one call of [`Core::take_output`], not of [`Core::step`].
/// Raft can already read the entries, but none of the output is durable yet.
#[derive(Debug, Default)]
pub(crate) struct StepOutput {
    /// Identifies the step in [`Core::persisted`].
    pub(crate) number: u64,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) hard_state: Option<HardState>,
    /// The term, vote or entries changed. Otherwise the hard state only updates the commit index.
    pub(crate) must_sync: bool,
    /// Messages of a leader, which need not wait for this step's sync.
    pub(crate) send: Vec<Message>,
    /// Messages of a follower or candidate, which must not be sent until this step is durable.
    pub(crate) held: Vec<Message>,
    pub(crate) committed: Vec<LogEntry>,
    /// The context and read index of each ReadIndex round that ended.
    pub(crate) reads: Vec<(Bytes, LogIndex)>,
    /// A snapshot that Raft accepted. The entries start after it.
    pub(crate) snapshot: Option<SnapshotMeta>,
}

pub(crate) struct Core<Io: LogIo> {
    raw: RawNode<Storage<Io>>,
    rng: ChaCha8Rng,
    /// The term and role for which the election timeout was last drawn from `rng`.
    timeout_drawn_for: (u64, StateRole),
    /// Set by `forget_leader`. If this member then becomes a candidate, `handle_role_change` shortens the timeout
    /// of that one election. Any change of term or role clears it, except becoming a pre-candidate.
    campaign_early: bool,
    slow_votes: SlowVotes,
    /// Tracks the lagging followers whose entries are read from disk outside the Raft thread.
    feed: Feed,
    /// Members that last reported that they are installing a snapshot.
    installing: BTreeSet<MemberId>,
    /// Index of the last committed entry or snapshot that [`Core::take_output`] returned. It starts at the applied
    /// index.
    emitted: u64,
    /// Index of the last committed configuration change that [`Core::take_output`] returned. This member does not
    /// campaign until that is applied, because it would count votes by an outdated configuration.
    last_conf_change: u64,
    /// This member's state differs from the majority's, so it must not become leader.
    pub(crate) fenced: bool,
}

/// Encodes the Raft membership of a new cluster.
#[must_use]
pub fn first_conf_state(voters: &[MemberId]) -> Vec<u8> {
    convert::first_conf_state(voters)
}

impl<Io: LogIo> Core<Io> {
    pub(crate) fn new(config: CoreConfig, start: &RaftStart, reader: LogReader<Io>) -> Result<Self, RaftStartError> {
        let conf_state = convert::conf_state(&start.conf_state)?;
        let state = raft::RaftState::new(convert::hard_state_in(&start.hard_state), conf_state);
        let raft_config = raft::Config {
            id: config.member.0,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied: start.applied.0,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
            check_quorum: true,
            pre_vote: config.pre_vote,
            read_only_option: ReadOnlyOption::Safe,
            // Batching is unsafe in raft-rs 0.7.0. Entries resent after a rejection can be merged into a queued empty
            // append with a later index. The follower then acknowledges nonexistent entries, and the leader counts them
            // (simulator seed 100; invariant R3 checks each append).
            batch_append: false,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES,
            ..raft::Config::default()
        };

        // Discard raft-rs's slog output. The leader, term and commit index are in `RaftStatus` and are logged where they
        // change.
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config, Storage::new(reader, state, config.feed.keep_bytes), &logger)
            .map_err(|error| RaftStartError::Rejected(error.to_string()))?;

        let mut core = Self {
            slow_votes: SlowVotes::new(raw.raft.term, raw.raft.vote),
            raw,
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            // An impossible pair, so that the first `handle_role_change` takes effect.
            timeout_drawn_for: (u64::MAX, StateRole::Leader),
            campaign_early: false,
            installing: BTreeSet::new(),
            emitted: start.applied.0,
            last_conf_change: 0,
            fenced: false,
            feed: Feed::new(config.feed.batch_entries),
        };
        core.assert_started();
        core.handle_role_change();
        Ok(core)
    }

    /// If the term or role has changed, tracks the candidacy and replaces the election timeout that raft-rs has drawn.
    fn handle_role_change(&mut self) {
        let term_and_role = (self.raw.raft.term, self.raw.raft.state);
        if term_and_role != self.timeout_drawn_for {
            self.timeout_drawn_for = term_and_role;
            self.track_candidacy();

            let raft = &mut self.raw.raft;
            let base_ticks = raft.election_timeout();
            let mut extra_ticks = self.rng.random_range(0..base_ticks);

            // If the first election after losing the leader splits the vote, retry without waiting a full timeout.
            if self.campaign_early && raft.state == StateRole::Candidate {
                // With the base counted as elapsed, the wait is `extra_ticks`: 20% to 45% of a timeout.
                raft.election_elapsed = base_ticks;
                extra_ticks = base_ticks / 5 + extra_ticks / 4 + 1;
            }
            // The pre-vote phase does not count as that first election.
            if raft.state != StateRole::PreCandidate {
                self.campaign_early = false;
            }
            raft.set_randomized_election_timeout(election_timeout_after(base_ticks, extra_ticks, base_ticks));
        }
    }

    /// Advances Raft's clock by one tick. A tick can start an election, so a member that may not campaign now, such as
    /// a fenced one, only counts the time.
    pub(crate) fn tick(&mut self) {
        if !self.admit_tick() {
            return;
        }

        if self.raw.raft.state == StateRole::Leader || self.may_campaign() {
            self.raw.tick();
        } else {
            // Time must still pass, or this member would refuse its vote to others for the sake of a dead leader.
            self.raw.raft.election_elapsed += 1;
        }
        self.clear_silent_leader();
        self.handle_role_change();

        // A leader restarts this count after each election timeout.
        if self.raw.raft.election_elapsed == 0 {
            self.feed.forget_oldest_batches();
        }
    }

    /// Forgets which member leads once it has been silent for the base timeout. raft-rs does that only when a member
    /// campaigns, which learners and fenced voters never do. The leader's next message makes it known again.
    fn clear_silent_leader(&mut self) {
        let raft = &self.raw.raft;
        let is_silent = raft.state == StateRole::Follower && raft.election_elapsed >= raft.election_timeout();
        let can_campaign = || raft.promotable() && self.may_campaign();
        if is_silent && !can_campaign() {
            self.raw.raft.leader_id = raft::INVALID_ID;
        }
    }

    /// Makes this follower stop waiting for its leader and stop rejecting votes on its behalf.
    ///
    /// Only timing changes, not the election rules. If this member is mistaken, peers that still hear the leader ignore
    /// its PreVote (Raft thesis, 9.6). Without PreVote, this does nothing.
    pub(crate) fn forget_leader(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Follower || !raft.pre_vote {
            return;
        }
        self.campaign_early = true;
        let base_ticks = raft.election_timeout();
        raft.election_elapsed = raft.election_elapsed.max(base_ticks);
        // All followers get here at about the same time, so randomize to avoid a split vote. A quarter of a timeout is
        // 25 ticks by default, and an election takes one or two.
        let extra_ticks = self.rng.random_range(1..=(base_ticks / 4).max(2));
        let ticks = election_timeout_after(raft.election_elapsed, extra_ticks, base_ticks);
        raft.set_randomized_election_timeout(ticks);
    }

    /// Shortens the first election timeout to its random part plus two heartbeats. An existing leader should make
    /// contact by then, and a PreVote does not disrupt its followers.
    pub(crate) fn shorten_first_election(&mut self) {
        let raft = &mut self.raw.raft;
        raft.election_elapsed = raft.election_timeout().saturating_sub(2 * raft.heartbeat_timeout());
    }

    /// Starts an election without waiting for the timeout.
    pub(crate) fn campaign(&mut self) {
        // The only possible error is a dropped proposal, which does not apply here.
        let _ = self.raw.campaign();
        self.handle_role_change();
    }

    /// Checks whether a peer message may be processed.
    ///
    /// # Errors
    /// Returns the reason for rejecting it.
    pub(crate) fn admit(&self, message: &Message) -> Result<(), &'static str> {
        let raft = &self.raw.raft;
        let context = admit::RaftContext {
            local_id: MemberId(raft.id),
            term: Term(raft.term),
            leader: convert::member(raft.leader_id),
            leading: raft.state == StateRole::Leader,
            last: self.last_index(),
            known: self.has_member(message.from),
            rounds: raft.pending_read_count(),
        };
        admit::rejection_reason(context, message).map_or(Ok(()), Err)
    }

    /// Processes a message accepted by [`Core::admit`].
    pub(crate) fn step(&mut self, mut message: Message) {
        if message.kind == MessageKind::TimeoutNow && !self.may_campaign() {
            // The leader repeats the request after each heartbeat.
            return;
        }

        // The leader assumes entries that this member lost, such as a batch above the sync watermark at a power
        // failure. raft-rs would panic on that commit index, so keep only the liveness signal. The leader resends the
        // entries after the next handshake reports the log's end.
        if message.kind == MessageKind::Heartbeat && message.commit > self.last_index() {
            message.commit = LogIndex(0);
        }
        if message.kind == MessageKind::AppendResponse && message.reject && message.term.0 == self.raw.raft.term {
            self.entry_is_missing(message.from, message.index, message.reject_hint);
        }
        if message.is_response_to_leader() {
            self.set_installing(message.from, message.extension.as_deref() == Some(&Extension::Installing));
        }

        match message.kind {
            MessageKind::ReadIndex => self.step_read_index(message),
            MessageKind::Append if message.entries.is_empty() => self.step_empty_append(message),
            // A new term would discard the vote that is being synced (see `slow_votes`).
            MessageKind::RequestPreVote if self.awaits_vote_sync() => {}
            MessageKind::RequestVote | MessageKind::RequestVoteResponse => self.step_vote(message),
            _ => self.step_raft(message),
        }
        self.handle_role_change();
    }

    fn step_raft(&mut self, message: Message) {
        if let Some(message) = convert::message_in(message) {
            // The error is ignored: Raft rejects messages from former members, which need no response.
            let _ = self.raw.step(message);
        }
    }

    /// The leader announces each commit with an empty append, whose response would only repeat an acknowledgement. If
    /// the leader lacks that, it asks again after the next heartbeat, and then has no new commit to announce.
    fn step_empty_append(&mut self, message: Message) {
        let committed = self.raw.raft.raft_log.committed;
        let earlier_messages = self.raw.raft.msgs.len();
        self.step_raft(message);

        if self.raw.raft.raft_log.committed > committed {
            self.raw.raft.msgs.truncate(earlier_messages);
        }
    }

    /// Handles a peer's report of its last index. If this leader expected more, the peer's disk lost the rest.
    ///
    /// The peer has just connected. Raft resumes sending to it only after its response to a heartbeat, so a leader
    /// sends one now.
    pub(crate) fn peer_offers(&mut self, member: MemberId, last: LogIndex) {
        self.entry_is_missing(member, last.next(), last);
        self.raw.ping();
    }

    /// Makes Raft probe a recovered peer at `last`, the end of its new log, instead of at an index that would need a
    /// snapshot. Like any probe, a wrong one is rejected.
    pub(crate) fn peer_resumes(&mut self, member: MemberId, last: LogIndex) {
        let raft = &mut self.raw.raft;
        let own_last = raft.raft_log.last_index();
        if raft.state != StateRole::Leader || member.0 == raft.id {
            return;
        }
        let Some(progress) = raft.mut_prs().get_mut(member.0) else { return };
        if progress.matched < last.0 {
            progress.become_probe();
            progress.next_idx = last.0.min(own_last) + 1;
            raft.send_append(member.0);
        }
    }

    /// Adopts a peer's later term, stepping down if this member leads.
    pub(crate) fn defer_to(&mut self, member: MemberId, term: Term) {
        let local_id = MemberId(self.raw.raft.id);
        // This message kind has the fewest effects besides the term change.
        self.step(Message::new(MessageKind::HeartbeatResponse, member, local_id, term));
    }

    /// Handles a peer that lacks entry `missing` and suggests resuming after `hint`.
    ///
    /// If the peer had acknowledged that entry, Raft would ignore the report as stale and wait forever, so its progress
    /// is reset. A report that really is stale costs one round trip. Lowering `matched` is always safe: it can delay a
    /// commit, but Raft never lowers the commit index.
    fn entry_is_missing(&mut self, member: MemberId, missing: LogIndex, hint: LogIndex) {
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Leader || member.0 == raft.id {
            return;
        }
        let Some(progress) = raft.mut_prs().get_mut(member.0) else { return };
        // The peer never acknowledged the entry, which is the ordinary case that Raft handles itself.
        if progress.matched < missing.0 {
            return;
        }

        // Resume with the entry after `hint`, or with the missing one if that is earlier. A snapshot in progress goes on.
        progress.matched = 0;
        if progress.state != raft::ProgressState::Snapshot {
            progress.become_probe();
            progress.next_idx = hint.0.min(missing.0 - 1) + 1;
            raft.send_append(member.0);
        }
    }

    /// Reports that messages to the member may be lost. Raft resumes from its match index.
    pub(crate) fn unreachable(&mut self, member: MemberId) {
        self.raw.report_unreachable(member.0);
    }

    /// Returns whether Raft accepted a snapshot that [`Core::take_output`] has not yet returned.
    pub(crate) fn has_accepted_snapshot(&self) -> bool {
        self.raw.snap().is_some()
    }

    /// Sets or clears the snapshot held open for a follower.
    pub(crate) fn offer_snapshot(&mut self, to: MemberId, snapshot: Option<SnapshotMeta>) {
        self.raw.mut_store().offer(to, snapshot);
    }

    /// Returns the followers for which Raft requested a snapshot since the last call.
    pub(crate) fn take_snapshot_requests(&mut self) -> Vec<MemberId> {
        self.raw.mut_store().take_snapshot_requests()
    }

    /// Reports whether the follower received its snapshot.
    pub(crate) fn snapshot_sent(&mut self, to: MemberId, ok: bool) {
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to.0, status);
    }

    /// Returns each peer's match index. Empty unless this member leads.
    pub(crate) fn matched(&self) -> impl Iterator<Item = (MemberId, LogIndex)> + '_ {
        let raft = &self.raw.raft;
        let leading = raft.state == StateRole::Leader;
        let others = raft.prs().iter().filter(move |(id, _)| leading && **id != raft.id);
        others.map(|(id, progress)| (MemberId(*id), LogIndex(progress.matched)))
    }

    /// Proposes the commands in one message, so that they are logged as one batch. Returns `false` if no leader is
    /// known, leadership is being transferred, or too much is uncommitted.
    #[must_use]
    pub(crate) fn propose(&mut self, commands: impl Iterator<Item = Bytes>) -> bool {
        let entries: Vec<_> = commands.map(|data| eraftpb::Entry { data, ..eraftpb::Entry::default() }).collect();
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(entries.into());
        let is_accepted = self.raw.raft.step(message).is_ok();
        self.handle_role_change();
        is_accepted
    }

    /// Starts a leadership transfer. Raft aborts it after an election timeout.
    pub(crate) fn transfer_leader(&mut self, to: MemberId) {
        // A follower would forward the request, but only the leader may start a transfer.
        if self.raw.raft.state == StateRole::Leader {
            self.raw.transfer_leader(to.0);
            self.handle_role_change();
        }
    }

    /// Returns whether a leadership transfer is in progress, during which Raft rejects proposals.
    pub(crate) fn transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Returns the target of the leadership transfer in progress.
    pub(crate) fn transfer_target(&self) -> Option<MemberId> {
        self.raw.raft.lead_transferee.map(MemberId)
    }

    /// Gives the leadership transfer in progress a whole election timeout from now.
    pub(crate) fn extend_transfer(&mut self) {
        debug_assert!(self.transferring());
        self.raw.raft.election_elapsed = 0;
    }

    /// Returns whether `member` has acknowledged this leader's whole log.
    pub(crate) fn has_caught_up(&self, member: MemberId) -> bool {
        self.matched().any(|matched| matched == (member, self.last_index()))
    }

    /// Returns the other live voter with the highest match index. Ties go to the lowest ID, for determinism.
    pub(crate) fn best_successor(&self, is_alive: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let progress = self.raw.raft.prs();
        let voters = self.peers().filter(|(member, votes)| *votes && is_alive(*member)).map(|(member, _)| member);
        voters.max_by_key(|member| {
            let matched = progress.get(member.0).map_or(0, |progress| progress.matched);
            (matched, std::cmp::Reverse(*member))
        })
    }

    /// Whether the member is in the applied configuration.
    pub(crate) fn has_member(&self, member: MemberId) -> bool {
        self.raw.raft.prs().get(member.0).is_some()
    }

    /// Returns the other members of the applied configuration, and whether each is a voter.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (MemberId, bool)> + '_ {
        let raft = &self.raw.raft;
        let voters = raft.prs().conf().voters();
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        others.map(move |(id, _)| (MemberId(*id), voters.contains(*id)))
    }

    /// The step with this number, and all before it, are durable.
    pub(crate) fn persisted(&mut self, number: u64) {
        self.slow_votes.record_durable(number);
        self.raw.on_persist_ready(number);
    }

    /// Reports the applied index to Raft, and evicts entries that need not stay in memory.
    pub(crate) fn applied(&mut self, index: LogIndex) {
        self.raw.advance_apply_to(index.0);
        let persisted = self.raw.raft.raft_log.persisted;
        self.raw.mut_store().forget(persisted, index.0);
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        let raft = &self.raw.raft;
        let leading = raft.state == StateRole::Leader;
        RaftStatus {
            term: Term(raft.term),
            leader: convert::member(raft.leader_id),
            leading,
            voter: raft.promotable(),
            sole: raft.promotable() && raft.prs().is_singleton(),
            commit: LogIndex(raft.raft_log.committed),
            term_committed: convert::member(raft.leader_id).is_some() && raft.commit_to_current_term(),
        }
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// The last index that this member has synced.
    pub(crate) fn persisted_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.persisted)
    }

    /// Last index that raft knows, durable or not.
    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.last_index())
    }

    /// The term of an entry, or 0 if the log does not hold it.
    pub(crate) fn term_at(&self, index: LogIndex) -> Term {
        Term(self.raw.raft.raft_log.term(index.0).unwrap_or(0))
    }

    /// Bytes of entries that are held in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.raw.store().bytes()
    }

    /// Returns whether [`Core::take_output`] would return anything.
    pub(crate) fn has_more(&self) -> bool {
        self.raw.has_ready()
    }

    /// Returns Raft's pending work, if any.
    pub(crate) fn take_output(&mut self) -> Option<StepOutput> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        let entries = ready.take_entries();
        let snapshot = (!ready.snapshot().is_empty()).then(|| convert::snapshot_meta_out(ready.snapshot()));
        if let Some(snapshot) = &snapshot {
            self.raw.mut_store().restart_after(snapshot.index, snapshot.term);
        }

        let output = StepOutput {
            number: ready.number(),
            hard_state: ready.hs().map(convert::hard_state_out),
            must_sync: ready.must_sync(),
            entries: storage::share(&entries),
            send: without_superseded(ready.take_messages().into_iter().filter_map(convert::message_out).collect()),
            held: ready.take_persisted_messages().into_iter().filter_map(convert::message_out).collect(),
            committed: ready.take_committed_entries().into_iter().map(convert::entry_out).collect(),
            reads: ready
                .take_read_states()
                .into_iter()
                .map(|state| (Bytes::from(state.request_ctx), LogIndex(state.index)))
                .collect(),
            snapshot,
        };

        self.raw.mut_store().append(entries);
        self.assert_stored();
        self.track_committed(&output);
        self.slow_votes.record_output(output.number, self.raw.raft.term, self.raw.raft.vote);
        self.raw.advance_append_async(ready);
        Some(output)
    }
}

/// Drops each empty append that precedes another append to the same member, since the later one also carries the commit
/// index.
fn without_superseded(mut messages: Vec<Message>) -> Vec<Message> {
    let mut has_later_append = Vec::new();
    let mut kept = Vec::with_capacity(messages.len());
    while let Some(message) = messages.pop() {
        if message.kind == MessageKind::Append {
            if message.entries.is_empty() && has_later_append.contains(&message.to) {
                continue;
            }
            has_later_append.push(message.to);
        }
        kept.push(message);
    }
    kept.reverse();
    kept
}

/// Returns the election timeout that expires `extra_ticks` ticks after `elapsed`. It is capped, because raft-rs panics
/// at twice the base timeout or more.
fn election_timeout_after(elapsed: usize, extra_ticks: usize, base_ticks: usize) -> usize {
    (elapsed + extra_ticks).min(2 * base_ticks - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower must not panic if it loses its leader after 195 of 200 ticks (simulator seed 10057).
    #[test]
    fn the_election_timeout_stays_within_raft_bounds() {
        for (elapsed, extra_ticks, expected) in [(100, 1, 101), (100, 25, 125), (195, 25, 199), (250, 2, 199)] {
            assert_eq!(election_timeout_after(elapsed, extra_ticks, 100), expected);
        }
    }
}

//! Lets an election finish although its votes take longer than the election timeout.
//!
//! A vote costs two syncs on the candidate, and then two on the voter. A new term discards the votes in flight and adds
//! more syncs, so on slow disks plain timeouts would elect nobody. Three rules prevent that, and delay no election on
//! fast disks:
//!
//! 1. A member without a leader stops its election clock while it syncs its term or vote.
//! 2. A member ignores PreVote requests during that sync. A new term therefore needs a quorum with no vote in flight.
//! 3. A candidate that has timed out still counts the votes of its term, until its PreVote succeeds.
//!
//! A candidate keeps the first two rules for as long again as its own sync took, because its voters' disks may be as
//! slow. Otherwise two rival candidates could start a new term while the deciding vote is being synced, time after time.
//!
//! The third rule is safe because a PreVote changes neither the term, the vote nor the log. To its peers, the member
//! is a candidate with a longer timeout.
//!
//! Without PreVote, only the first rule applies. The clock then also runs slower after each failed election.

use std::collections::BTreeSet;

use conclave_storage::{
    fs::LogIo,
    types::{MemberId, Term},
};
use raft::StateRole;

use super::Core;
use crate::raft::message::{Message, MessageKind};

/// Without PreVote, election timeouts grow to at most this multiple.
const MAX_SLOWDOWN: u64 = 8;
/// The longest that a candidate allows for its voters' syncs, in election timeouts.
const MAX_ALLOWANCE_ELECTIONS: usize = 2;

#[derive(Debug)]
pub(super) struct SlowVotes {
    /// The term and vote that were last sent to the log.
    submitted: (u64, u64),
    /// The step that writes `submitted`, until it is durable.
    unsynced_step: Option<u64>,
    /// The peers that voted for this member in its current term. `None` unless it can still win that term.
    supporters: Option<BTreeSet<MemberId>>,
    /// How much longer this candidate allows for its voters' syncs.
    allowance_ticks: usize,
    /// The peers that took part in an election since `slowdown` last changed.
    participants: BTreeSet<MemberId>,
    /// The election clock advances once in this many ticks.
    slowdown: u64,
    ticks: u64,
}

impl SlowVotes {
    /// Takes the term and vote that are on disk.
    pub(super) fn new(term: u64, vote: u64) -> Self {
        Self {
            submitted: (term, vote),
            unsynced_step: None,
            supporters: None,
            allowance_ticks: 0,
            participants: BTreeSet::new(),
            slowdown: 1,
            ticks: 0,
        }
    }

    /// Records the term and vote as of a step's output.
    pub(super) fn record_output(&mut self, step: u64, term: u64, vote: u64) {
        if self.submitted != (term, vote) {
            self.submitted = (term, vote);
            self.unsynced_step = Some(step);
        }
    }

    pub(super) fn record_durable(&mut self, step: u64) {
        self.unsynced_step = self.unsynced_step.filter(|unsynced| *unsynced > step);
    }
}

impl<Io: LogIo> Core<Io> {
    /// Whether this member's term or vote is not durable yet.
    pub(crate) fn is_syncing_vote(&self) -> bool {
        let raft = &self.raw.raft;
        self.slow_votes.unsynced_step.is_some() || self.slow_votes.submitted != (raft.term, raft.vote)
    }

    /// Whether this member is a candidate whose vote requests still wait for the sync.
    pub(crate) fn is_syncing_candidacy(&self) -> bool {
        self.raw.raft.state == StateRole::Candidate && self.is_syncing_vote()
    }

    /// Whether a new term would probably discard a vote: this member's own, or one that it has asked for.
    pub(super) fn awaits_vote_sync(&self) -> bool {
        self.is_syncing_vote() || self.slow_votes.allowance_ticks > 0
    }

    /// Whether this member and `peers` together are a quorum.
    pub(crate) fn has_quorum_with(&self, peers: impl Iterator<Item = MemberId>) -> bool {
        let raft = &self.raw.raft;
        raft.prs().has_quorum(&peers.map(|peer| peer.0).chain([raft.id]).collect())
    }

    /// Returns whether this tick advances Raft's clock. Call once per tick.
    pub(super) fn admit_tick(&mut self) -> bool {
        if self.raw.raft.leader_id != raft::INVALID_ID {
            self.slow_votes.slowdown = 1;
            self.slow_votes.participants.clear();
            return true;
        }

        let allowance_ticks = self.slow_votes.allowance_ticks;
        self.slow_votes.allowance_ticks = if self.is_syncing_candidacy() {
            (allowance_ticks + 1).min(MAX_ALLOWANCE_ELECTIONS * self.raw.raft.election_timeout())
        } else {
            allowance_ticks.saturating_sub(1)
        };

        self.slow_votes.ticks += 1;
        !self.awaits_vote_sync() && self.slow_votes.ticks.is_multiple_of(self.slow_votes.slowdown)
    }

    /// Starts or ends the count of this member's votes. Call after each change of term or role.
    pub(super) fn track_candidacy(&mut self) {
        self.slow_votes.allowance_ticks = 0;
        match self.raw.raft.state {
            StateRole::Candidate => {
                self.slow_votes.supporters = Some(BTreeSet::new());
                self.back_off_after_failed_election();
            }
            StateRole::PreCandidate => {}
            StateRole::Follower | StateRole::Leader => self.slow_votes.supporters = None,
        }
    }

    /// An election that no quorum took part in does not count, or a partition would delay the election that ends it.
    fn back_off_after_failed_election(&mut self) {
        if !self.raw.raft.pre_vote && self.has_quorum_with(self.slow_votes.participants.iter().copied()) {
            self.slow_votes.slowdown = MAX_SLOWDOWN.min(2 * self.slow_votes.slowdown);
            self.slow_votes.participants.clear();
        }
    }

    /// Passes a vote request or its response to Raft.
    pub(super) fn step_vote(&mut self, message: Message) {
        if self.has_member(message.from) {
            self.slow_votes.participants.insert(message.from);
        }

        let is_granted = message.kind == MessageKind::RequestVoteResponse && !message.reject;
        if is_granted
            && message.term == Term(self.raw.raft.term)
            && let Some(supporters) = &mut self.slow_votes.supporters
        {
            supporters.insert(message.from);
            self.resume_won_candidacy();
        }
        self.step_raft(message);
    }

    /// raft-rs ignores votes once a candidate has begun its next PreVote. If they have won the election, this restores
    /// the role and the tally, so that the last vote makes this member the leader.
    fn resume_won_candidacy(&mut self) {
        let Some(supporters) = &self.slow_votes.supporters else { return };
        if self.raw.raft.state != StateRole::PreCandidate || !self.has_quorum_with(supporters.iter().copied()) {
            return;
        }

        let raft = &mut self.raw.raft;
        assert_eq!(raft.vote, raft.id, "a candidate has voted for itself");
        raft.state = StateRole::Candidate;
        raft.mut_prs().reset_votes();
        for voter in supporters.iter().map(|supporter| supporter.0).chain([raft.id]) {
            raft.mut_prs().record_vote(voter, true);
        }
    }
}

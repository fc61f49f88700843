//! Supervises leadership transfers.
//!
//! The leader chooses the target before it stops or is removed, and when its disk is slow or nearly full or its state
//! has diverged. If that target does not take over soon, the next best voter is tried.
//!
//! Raft aborts a transfer after an election timeout. A target with a slow disk needs longer: first to catch up, and then
//! to sync its candidacy. A leader that took writes again meanwhile would outdate the target's log, and still be deposed
//! by its new term. So the leader extends the transfer, within limits, while the target shows that it is at work.

use std::collections::BTreeSet;

use conclave_storage::{fs::LogIo, types::MemberId};

use super::{Driver, Effects};
use crate::raft::message::{Message, MessageKind};

/// How long a target has to take over, in heartbeat intervals.
const ATTEMPT_HEARTBEATS: u64 = 3;
/// A transfer is extended for a target that is catching up, until it has lasted this many election timeouts.
const CATCH_UP_ELECTIONS: u64 = 2;
/// The same for a target that is syncing its candidacy.
const CANDIDACY_ELECTIONS: u64 = 4;
/// Writes wait during a transfer, so a leader that failed to resign tries again only after this many election timeouts.
const RESIGN_BACKOFF_ELECTIONS: u64 = 5;

#[derive(Debug)]
pub(super) struct Transfer {
    heartbeat_ms: u64,
    election_ms: u64,
    /// The targets of the transfer in progress. The last is the current one.
    tried: Vec<MemberId>,
    /// The targets that have announced their candidacy.
    candidates: BTreeSet<MemberId>,
    started_ms: u64,
    /// When the current target is replaced.
    deadline_ms: u64,
    next_resign_ms: u64,
}

impl Transfer {
    pub(super) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        Self {
            heartbeat_ms,
            election_ms,
            tried: Vec::new(),
            candidates: BTreeSet::new(),
            started_ms: 0,
            deadline_ms: 0,
            next_resign_ms: 0,
        }
    }

    fn postpone_replacing(&mut self, now_ms: u64) {
        self.deadline_ms = now_ms + ATTEMPT_HEARTBEATS * self.heartbeat_ms;
    }

    fn postpone_resigning(&mut self, now_ms: u64) {
        self.next_resign_ms = now_ms + RESIGN_BACKOFF_ELECTIONS * self.election_ms;
    }
}

impl<Io: LogIo> Driver<Io> {
    /// This member's state differs from the majority's. It still votes, but resigns and never campaigns again.
    pub fn fence(&mut self) {
        self.core.fenced = true;
    }

    /// Starts a transfer to the best voter. Returns false if there is none.
    pub(super) fn transfer_leadership(&mut self, now_ms: u64) -> bool {
        self.begin_transfer(now_ms);
        let Some(successor) = self.next_successor(now_ms, |_| true) else { return false };
        self.try_successor(now_ms, successor);
        true
    }

    /// Starts a transfer to a target that the caller has named. It is never replaced.
    pub(super) fn transfer_leadership_to(&mut self, now_ms: u64, target: MemberId) {
        self.begin_transfer(now_ms);
        self.core.transfer_leader(target);
    }

    fn begin_transfer(&mut self, now_ms: u64) {
        self.transfer.tried.clear();
        if !self.core.transferring() {
            self.transfer.candidates.clear();
            self.transfer.started_ms = now_ms;
        }
    }

    /// Keeps the transfer going if `member`, which has just answered a heartbeat, is its target.
    pub(super) fn advance_transfer(&mut self, now_ms: u64, member: MemberId, effects: &mut Effects) {
        if self.core.transfer_target() != Some(member) {
            return;
        }
        if self.core.has_caught_up(member) {
            // Raft sends this only once, and a new voter ignores it until it has applied its promotion.
            effects.send.push(Message::new(MessageKind::TimeoutNow, self.member, member, self.core.term()));
        } else {
            self.extend_transfer(now_ms, CATCH_UP_ELECTIONS);
        }
    }

    /// Tells the old leader that this member's vote requests wait for the disk. The message is a PreVote request,
    /// because that promises nothing, and deposes no leader of any release.
    pub(super) fn announce_candidacy(&self, leader: MemberId, effects: &mut Effects) {
        let index = self.core.last_index();
        let request = Message::new(MessageKind::RequestPreVote, self.member, leader, self.core.term());
        effects.send.push(Message { index, log_term: self.core.term_at(index), ..request });
    }

    /// Extends the transfer if `member`, which has sent a PreVote request, is one of its targets.
    pub(super) fn record_candidacy(&mut self, now_ms: u64, member: MemberId) {
        let Some(target) = self.core.transfer_target() else { return };
        if member == target || self.transfer.tried.contains(&member) {
            self.transfer.candidates.insert(member);
            self.extend_transfer(now_ms, CANDIDACY_ELECTIONS);
        }
    }

    fn extend_transfer(&mut self, now_ms: u64, limit_elections: u64) {
        if now_ms >= self.transfer.started_ms + limit_elections * self.transfer.election_ms {
            return;
        }
        self.core.extend_transfer();
        if self.should_resign(now_ms) {
            self.transfer.postpone_resigning(now_ms);
        }
    }

    /// Replaces a target that fails to take over, or starts a transfer if this leader should resign. Called on every tick.
    pub(super) fn supervise_transfer(&mut self, now_ms: u64) {
        if self.core.transferring() {
            self.replace_failed_target(now_ms);
            return;
        }

        let must_resign =
            self.raft_status.leading && now_ms >= self.transfer.next_resign_ms && self.should_resign(now_ms);
        if must_resign && self.transfer_leadership(now_ms) {
            self.transfer.postpone_resigning(now_ms);
        }
    }

    /// Whether this member has diverged, or is low on disk space while another voter is not. The driver detects a slow
    /// disk separately, and calls [`Self::transfer_leadership`] itself.
    fn should_resign(&self, now_ms: u64) -> bool {
        self.core.fenced || (self.space.low && self.other_voters_with_space(now_ms) > 0)
    }

    /// Replaces a dead target at once, and a live one if another voter has been ready to take over for a while.
    fn replace_failed_target(&mut self, now_ms: u64) {
        // `tried` is empty if the caller named the target.
        let Some(&target) = self.transfer.tried.last() else { return };
        let is_dead = !self.links.is_alive(target, now_ms);

        // Each candidate votes for itself, so one too many would leave all of them without a quorum.
        let can_vote =
            |voter: &MemberId| self.links.is_alive(*voter, now_ms) && !self.transfer.candidates.contains(voter);
        let could_win = self.core.has_quorum_with(self.other_voters().filter(can_vote));

        match self.next_successor(now_ms, |voter| could_win && (is_dead || self.core.has_caught_up(voter))) {
            Some(successor) if is_dead || now_ms >= self.transfer.deadline_ms => self.try_successor(now_ms, successor),
            Some(_) => {}
            None => self.transfer.postpone_replacing(now_ms),
        }
    }

    /// Returns the most up-to-date live voter that is suitable and was not tried yet. One that is low on disk space is
    /// chosen only if there is no other.
    fn next_successor(&self, now_ms: u64, is_suitable: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let eligible = |member| {
            self.links.is_alive(member, now_ms) && !self.transfer.tried.contains(&member) && is_suitable(member)
        };
        let with_space = self.core.best_successor(|member| eligible(member) && self.space.is_low(member) != Some(true));
        with_space.or_else(|| self.core.best_successor(eligible))
    }

    fn try_successor(&mut self, now_ms: u64, successor: MemberId) {
        self.transfer.tried.push(successor);
        self.transfer.postpone_replacing(now_ms);
        self.core.transfer_leader(successor);
    }
}

//! Leadership transfers whose target the leader chooses: before it stops or is removed, and when its disk is slow or
//! nearly full or its state has diverged. If the target does not take over soon, the next best voter is tried.

use conclave_storage::{
    fs::LogIo,
    mutants::{self, Mutant},
    types::MemberId,
};

use super::Driver;

/// How long a target has to take over, in heartbeat intervals.
const ATTEMPT_HEARTBEATS: u64 = 3;
/// Writes wait during a transfer, so a leader that failed to resign tries again only after this many election timeouts.
const RESIGN_BACKOFF_ELECTIONS: u64 = 5;

#[derive(Debug)]
pub(super) struct Transfer {
    heartbeat_ms: u64,
    election_ms: u64,
    /// The targets of the transfer in progress. The last is the current one.
    tried: Vec<MemberId>,
    deadline_ms: u64,
    next_resign_ms: u64,
}

impl Transfer {
    pub(super) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        Self { heartbeat_ms, election_ms, tried: Vec::new(), deadline_ms: 0, next_resign_ms: 0 }
    }

    /// Stops trying further targets. This does not abort a transfer that Raft has started.
    pub(super) fn cancel(&mut self) {
        self.tried.clear();
    }
}

impl<Io: LogIo> Driver<Io> {
    /// This member's state differs from the majority's. It still votes, but resigns and never campaigns again.
    pub fn fence(&mut self) {
        // True, except with a planted defect for tests.
        self.core.fenced = !mutants::is(Mutant::DivergedMemberLeads);
    }

    /// Starts a transfer to the best voter. Returns false if there is none.
    pub(super) fn transfer_leadership(&mut self, now_ms: u64) -> bool {
        self.transfer.cancel();
        self.try_next_successor(now_ms)
    }

    /// Replaces a target that fails to take over, or starts a transfer if this leader should resign. Called on every tick.
    pub(super) fn supervise_transfer(&mut self, now_ms: u64) {
        if self.core.transferring() {
            let failed =
                |target: &MemberId| now_ms >= self.transfer.deadline_ms || !self.links.is_alive(*target, now_ms);
            // `tried` is empty if the caller named the target (`Input::TransferLeader`). That one is never replaced.
            if self.transfer.tried.last().is_some_and(failed) {
                self.try_next_successor(now_ms);
            }
            return;
        }

        let must_resign =
            self.raft_status.leading && now_ms >= self.transfer.next_resign_ms && self.should_resign(now_ms);
        if must_resign && self.transfer_leadership(now_ms) {
            self.transfer.next_resign_ms = now_ms + RESIGN_BACKOFF_ELECTIONS * self.transfer.election_ms;
        }
    }

    /// Whether this member has diverged, or is low on disk space while another voter is not. The driver detects a slow
    /// disk separately, and calls [`Self::transfer_leadership`] itself.
    fn should_resign(&self, now_ms: u64) -> bool {
        self.core.fenced || (self.space.low && self.other_voters_with_space(now_ms) > 0)
    }

    /// Starts a transfer to the most up-to-date live voter that was not tried yet. One that is low on disk space is chosen
    /// only if there is no other. Returns false if no voter is left.
    fn try_next_successor(&mut self, now_ms: u64) -> bool {
        let eligible = |member| self.links.is_alive(member, now_ms) && !self.transfer.tried.contains(&member);
        let with_space = self.core.best_successor(|member| eligible(member) && self.space.is_low(member) != Some(true));
        let Some(successor) = with_space.or_else(|| self.core.best_successor(eligible)) else { return false };
        self.transfer.tried.push(successor);
        self.transfer.deadline_ms = now_ms + ATTEMPT_HEARTBEATS * self.transfer.heartbeat_ms;
        self.core.transfer_leader(successor);
        true
    }
}

//! Proposes membership changes one at a time, and passes them to Raft once apply has decided their outcome. Also
//! reports the followers' progress.
//!
//! On the leader, a change waits in `queued_changes` until Raft accepts it. Once it is committed, each member keeps its
//! index in `applying_changes` until apply reports the outcome. Apply may reject the change, and Raft's configuration
//! then stays as it is.

use bytes::Bytes;
use conclave_state::{members::Change, state::Reconfigured};
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};
use prost::Message as _;

use super::{Driver, Effects};
use crate::raft::{
    conf_changes, core,
    message::{Message, MessageKind},
    quorum_check::Survey,
};

impl<Io: LogIo> Driver<Io> {
    /// Reports the applied index to Raft, stopping before any membership change whose outcome is pending. Raft could
    /// otherwise campaign or accept another change under a stale configuration.
    pub(super) fn report_applied(&mut self) {
        let index = match self.applying_changes.front() {
            Some(pending_change) => self.applied.min(LogIndex(pending_change.0 - 1)),
            None => self.applied,
        };
        // Raft's log restarts after an accepted snapshot, so an index before that is not reported.
        if index > self.reported_applied && index >= self.snapshot_install.up_to() {
            self.reported_applied = index;
            self.core.applied(index);
        }
    }

    /// Gives Raft the outcome of the membership change at `index`.
    pub(super) fn handle_reconfigured(
        &mut self,
        now_ms: u64,
        index: LogIndex,
        effect: Reconfigured,
        effects: &mut Effects,
    ) {
        if self.applying_changes.front() != Some(&index) {
            // A snapshot accepted since then brought a later membership.
            assert!(index <= self.snapshot_install.up_to(), "each membership change gets one result, in order");
            return;
        }

        self.applying_changes.pop_front();
        if let Some(change) = effect.change {
            let term = self.core.raft_status().term;
            let links = &self.links;
            let is_alive = |member| links.is_alive(member, now_ms);
            let (conf_state, successor) = self.core.reconfigure(change, is_alive);
            assert_eq!(conf_state, effect.conf_state, "raft and the state have the same membership");
            // There is a successor only if this member led and has just lost its vote. Tell it to campaign at once.
            if let Some(successor) = successor {
                effects.send.push(Message::new(MessageKind::TimeoutNow, self.member, successor, term));
            }
        }
        self.report_applied();
    }

    /// Proposes the next membership change if Raft can accept one.
    pub(super) fn propose_next_change(&mut self, now_ms: u64, effects: &mut Effects) {
        if self.queued_changes.is_empty() {
            return;
        }
        if !self.core.raft_status().leading {
            // Leadership was lost. The changes go to the next leader like any other proposal.
            let waiting = self.queued_changes.drain();
            self.proposals.park(now_ms, waiting, &mut effects.rejected);
            return;
        }

        while self.applying_changes.is_empty() && self.core.may_change() {
            let Some(proposal) = self.queued_changes.next(now_ms, &mut effects.rejected) else { return };
            let entry = conf_changes::decode(&proposal.data).expect("it was decoded when it came");
            // Only the leader knows whether a learner has caught up, so it records that in a promotion or replacement.
            let entry = core::with_readiness(entry, |member| self.core.is_ready(member, self.health().due));
            let request = entry.command.as_ref().and_then(|command| core::requested_change(command.kind.as_ref()?));
            let change = request.expect("only membership changes are queued here");

            if self.removes_this_member(change) && self.transfer_leadership(now_ms) {
                // The next leader removes this member. If the transfer fails, this is retried.
                return;
            }
            if !self.core.propose_change(change, Bytes::from(entry.encode_to_vec())) {
                return;
            }
            self.queued_changes.pop_accepted();
            self.proposals.outstanding.add(now_ms, self.core.raft_status().term, proposal);
        }
    }

    fn removes_this_member(&self, change: Change) -> bool {
        match change {
            Change::Remove(member) | Change::Replace { old: member, .. } => member == self.member,
            Change::Voter(_) | Change::Learner(_) | Change::Leave => false,
        }
    }

    /// Returns the oldest entry needed by a recently active follower. Returns `None` if there is no such follower or
    /// this member is not the leader.
    #[must_use]
    pub fn needed_from(&self, now_ms: u64) -> Option<LogIndex> {
        self.followers.needed_from(self.core.matched(), now_ms)
    }

    /// Returns the recently active followers and their match indexes. Empty unless this member leads.
    #[must_use]
    pub fn followers(&self, now_ms: u64) -> Vec<(MemberId, LogIndex)> {
        self.followers.alive(self.core.matched(), now_ms).collect()
    }

    /// Returns each member's progress, or `None` if this member is not the leader.
    #[must_use]
    pub fn progress(&self, now_ms: u64) -> Option<Survey> {
        self.core.progress(self.health().due, |member| self.links.is_alive(member, now_ms))
    }
}

//! Keeps the driver's copy of Raft's status, and answers questions about this member's role.
//!
//! A linearizable read normally needs a *round*: a ReadIndex exchange, in which a quorum confirms that the leader still
//! leads. A *local* read skips the round.

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId},
};

use super::Driver;
use crate::raft::core::RaftStatus;

impl<Io: LogIo> Driver<Io> {
    /// Copies Raft's status, and reacts to a change of leadership since the previous copy.
    pub(super) fn refresh_status(&mut self) {
        let status = self.core.raft_status();
        let previous = std::mem::replace(&mut self.raft_status, status);

        let became_leader = status.leading && (!previous.leading || previous.term != status.term);
        if became_leader {
            // A new leader appends an entry at once, so its last entry is of its own term.
            self.own_term_index = self.core.last_index();
            self.space.forget_reports();
        }

        // Raft drops a round while there is no leader that has committed an entry in its term.
        self.must_retry_reads |= status.leader != previous.leader
            || status.term != previous.term
            || status.term_committed != previous.term_committed;
    }

    /// Returns the index that must be applied before reads can be local, or `None` if they need a round.
    pub(super) fn local_reads_from(&self) -> Option<LogIndex> {
        // A learner that has applied further may already have responded to a client, as may a voter added by an entry
        // not yet applied here. So a sole voter reads locally only if it has no peers at all.
        let alone = self.raft_status.sole && self.core.peers().next().is_none();
        (self.raft_status.leading && alone).then_some(self.own_term_index)
    }

    pub(super) fn other_voters(&self) -> impl Iterator<Item = MemberId> {
        self.core.peers().filter(|(_, votes)| *votes).map(|(member, _)| member)
    }

    /// Returns since when this member has been connected to its leader or, as leader, to a quorum.
    pub(super) fn connected_since(&self, now_ms: u64) -> Option<u64> {
        let status = self.core.raft_status();
        if status.leading {
            return self.links.quorum_since_ms(self.other_voters(), now_ms);
        }
        self.links.in_contact_since_ms(status.leader?, now_ms)
    }

    /// Returns whether this member leads and has applied all entries of earlier terms. Only then may it expire leases,
    /// since those entries may record a renewal.
    #[must_use]
    pub fn has_applied_earlier_terms(&self) -> bool {
        self.raft_status.leading && self.raft_status.term_committed && self.applied >= self.own_term_index
    }

    /// Returns whether every entry of this member's log is synced and applied, as of the last step.
    #[must_use]
    pub fn has_applied_whole_log(&self) -> bool {
        !self.steps.is_syncing() && self.applied >= self.core.last_index()
    }

    /// Returns whether proposals or appends wait in the driver, which looks at them again only in its next step.
    #[must_use]
    pub fn holds_back_writes(&self) -> bool {
        self.proposals.are_parked()
            || !self.batcher.is_empty()
            || !self.queued_changes.is_empty()
            || !self.deferred_appends.is_empty()
    }

    /// Returns whether reads or lease queries wait for a round that only the next step starts.
    #[must_use]
    pub fn holds_back_reads(&self) -> bool {
        self.reads.need_round()
    }

    /// Returns the last entry that is both committed and on this member's disk.
    #[must_use]
    pub fn last_applicable(&self) -> LogIndex {
        self.raft_status.commit.min(self.core.persisted_index())
    }

    /// Returns the Raft status after the last step.
    #[must_use]
    pub fn raft_status(&self) -> RaftStatus {
        self.raft_status
    }
}

//! Ranks the recipients of snapshots by how much the quorum depends on them.

use conclave_state::members;
use conclave_storage::{engine::View, types::MemberId};

/// A snapshot never waits for one of a lower priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    ReadReplica,
    /// It may be about to replace a lost voter.
    Learner,
    Voter,
}

impl Priority {
    pub(super) fn of(member: MemberId, view: &View) -> Self {
        match members::get(view, member) {
            Some(member) if member.votes() => Self::Voter,
            Some(member) if !member.read_replica => Self::Learner,
            _ => Self::ReadReplica,
        }
    }
}

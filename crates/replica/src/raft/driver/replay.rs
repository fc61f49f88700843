//! Decides when a member that has just started may answer clients.
//!
//! A crash takes the store back to its last flush, so clients may have seen a newer state than the member starts with.
//! The commit index on disk does not show how much newer, because it may be older still. But a member applies only
//! entries that it has synced, so clients have seen nothing beyond the end of its log.
//!
//! The member may therefore serve once it has applied the last entry that its log had at the start. After a clean stop
//! with the whole log applied, that needs no leader. It may also serve once it has applied an entry of a later term,
//! because any old entries after that one can never commit.
//!
//! A new member also waits for the entry that added it. Until then it passes through the cluster's past, including the
//! time before authentication was enabled.

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::Driver;

/// How far a member has come since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replay {
    /// It is applying its own log.
    #[default]
    Running,
    /// It needs entries or a commit index from a leader, which may take indefinitely.
    NeedsLeader,
    /// Its state is at least as new as any that it has exposed. This is final.
    Done,
}

#[derive(Debug)]
pub(super) struct ReplayTarget {
    /// The last log entry at start.
    last: (LogIndex, Term),
    /// A leader, if there is one, makes contact within this time.
    election_ms: u64,
    started_ms: Option<u64>,
}

impl ReplayTarget {
    pub(super) fn new(last: (LogIndex, Term), election_ms: u64) -> Self {
        Self { last, election_ms, started_ms: None }
    }
}

impl<Io: LogIo> Driver<Io> {
    /// Returns how far replay has come. Clients are served only at `Done`. At `NeedsLeader` the member already answers
    /// status requests, so that a cluster that has lost its quorum can be diagnosed.
    pub(super) fn replay(&mut self, now_ms: u64) -> Replay {
        let Some(target) = &mut self.replay_target else { return Replay::Done };
        let (last, last_term) = target.last;
        let replayed = self.applied >= last || self.core.term_at(self.applied) > last_term;
        let installing = self.snapshot_install.is_in_progress(self.applied);
        if replayed && !installing && self.core.has_member(self.member) {
            self.replay_target = None;
            return Replay::Done;
        }

        // The member cannot serve yet. Replay is expected to advance if a leader may still make its first contact, the
        // member can elect itself, or committed entries remain. One that has `replayed` waits for a snapshot to be
        // installed, or for the entry that adds it.
        let started_ms = *target.started_ms.get_or_insert(now_ms);
        let just_started = now_ms < started_ms + target.election_ms;
        let advancing = just_started || self.raft_status.sole || self.applied < self.raft_status.commit;
        if advancing && !replayed && !installing { Replay::Running } else { Replay::NeedsLeader }
    }
}

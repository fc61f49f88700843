//! Decides when a member that has just started may answer clients.
//!
//! A crash takes the store back to its last flush, and the commit index on disk may be older still. But a member applies
//! only entries that it has synced, so the log that it starts with covers everything that it has ever exposed. It is
//! safe to serve once the last of those entries is applied, or an entry of a later term, after which the rest can never
//! commit. A member that had applied its whole log before a clean stop therefore needs no leader.
//!
//! A new member also waits for the entry that added it. Until then it passes through the cluster's past, including the
//! time before authentication was enabled.

use conclave_storage::{
    fs::LogIo,
    mutants::{self, Mutant},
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
    pub(super) fn replay(&mut self, now_ms: u64) -> Replay {
        let Some(target) = &mut self.replay_target else { return Replay::Done };
        let (last, last_term) = target.last;
        let replayed = self.applied >= last
            || self.core.term_at(self.applied) > last_term
            || mutants::is(Mutant::ServesBeforeReplay);
        let installing = self.snapshot_install.is_in_progress(self.applied);
        if replayed && !installing && self.core.has_member(self.member) {
            self.replay_target = None;
            return Replay::Done;
        }

        let started_ms = *target.started_ms.get_or_insert(now_ms);
        let just_started = now_ms < started_ms + target.election_ms;
        let advancing = just_started || self.raft_status.sole || self.applied < self.raft_status.commit;
        if advancing && !replayed && !installing { Replay::Running } else { Replay::NeedsLeader }
    }
}

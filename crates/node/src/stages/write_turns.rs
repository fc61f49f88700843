//! Connects the Raft stage to the queue in which expensive writes take turns (`raft::turns`).

use std::sync::atomic::Ordering::Relaxed;

use conclave_replica::raft::driver::{Input, Proposal};
use conclave_state::error::Error;
use conclave_storage::fs::LogIo;

use super::raft::RaftStage;
use crate::{handle::mailbox::Outcome, runtime::stats::Stats};

/// A write that has waited this long fails while its outcome is still certain. Requests time out two elections later.
const MAX_WAIT_MS: u64 = 5_000;

impl<Io: LogIo> RaftStage<Io> {
    /// Returns the writes whose turn has come.
    pub(super) fn release_writes(&mut self) -> Option<Input> {
        if self.turns.waiting() == 0 {
            return None;
        }

        let released = self.turns.release(self.shared.stats.applies.total_us());
        Stats::add(&self.shared.stats.write_turns, released.len() as u64);
        self.shared.stats.writes_waiting.store(self.turns.waiting() as u64, Relaxed);
        (!released.is_empty()).then_some(Input::Propose(released))
    }

    /// Fails the writes that cannot wait any longer.
    pub(super) fn expire_writes(&mut self, now_ms: u64) {
        let shared = &self.shared;
        let expired = self.turns.expire(now_ms.saturating_sub(MAX_WAIT_MS));
        Stats::add(&shared.stats.proposals_failed, expired.len() as u64);
        shared.stats.writes_waiting.store(self.turns.waiting() as u64, Relaxed);

        let overdue = if shared.has_leader() { Error::RequestTooManyRequests } else { Error::NoLeader };
        let fail = |proposal: Proposal| {
            let error = if proposal.is_wanted() { overdue } else { Error::Canceled };
            (proposal.token, Outcome::Response(Err(error)))
        };
        shared.deliver(expired.into_iter().map(fail), &mut self.by_runtime);
    }
}

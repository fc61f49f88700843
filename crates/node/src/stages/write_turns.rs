//! Connects the Raft stage to the queue in which expensive writes wait (`raft::turns`).
//!
//! A write that takes long to apply, such as a large range delete, delays every write behind it. So it is not proposed
//! at once: clients take *turns* with such writes. The Raft stage calls `release_writes` in every step, and
//! `expire_writes` periodically.

use std::sync::atomic::Ordering::Relaxed;

use conclave_replica::raft::driver::{Input, Proposal};
use conclave_state::error::Error;
use conclave_storage::fs::LogIo;

use super::raft::RaftStage;
use crate::{handle::mailbox::Outcome, runtime::stats::Stats};

/// A write that has waited this long is rejected. It was never proposed, so its client learns that it had no effect.
/// The request's own timeout comes two election timeouts later, and would leave the outcome unknown.
const MAX_WAIT_MS: u64 = 5_000;

impl<Io: LogIo> RaftStage<Io> {
    /// Returns the writes whose turn has come.
    pub(super) fn release_writes(&mut self, now_ms: u64) -> Option<Input> {
        if self.turns.waiting() == 0 {
            return None;
        }

        let is_apply_idle = self.shared.applied() >= self.driver.last_applicable();
        let released = self.turns.release(now_ms, is_apply_idle);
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

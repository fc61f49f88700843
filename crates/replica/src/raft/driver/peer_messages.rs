//! Validates each message from a peer, records the contact, and passes the message to Raft or to its own handler.
//!
//! A follower whose apply is far behind *defers* appends: it queues them without a response, which slows the leader.
//!
//! A *round* is one ReadIndex exchange, in which a quorum confirms that the leader still leads. A *lease query* asks
//! the leader to renew a lease or to report its remaining time.
//!
//! A snapshot is *staged* once its complete file is on this member's disk. If Raft accepts it, the log *restarts*: it
//! begins anew after the snapshot's index. The snapshot is *pending* until that restart is synced.

use conclave_storage::fs::LogIo;

use super::{Driver, Effects, propose::StepProposals};
use crate::raft::message::{Message, MessageKind};

/// A follower defers appends while more committed entries than this are unapplied. etcd's leader rejects proposals at
/// the same lag.
const MAX_UNAPPLIED: u64 = 5_000;
/// The same limit in bytes of in-memory entries, enforced only while applying can free some. A quarter of a leader's
/// uncommitted limit.
const MAX_UNAPPLIED_BYTES: usize = 128 << 20;

/// With this many reads waiting for a round, peers' lease queries are dropped and must be retried. A waiting query
/// counts as one read. This is twice `lease::pending_queries::MAX_PENDING`, which leaves room for as many other reads.
const MAX_READS: usize = 1 << 17;

impl<Io: LogIo> Driver<Io> {
    /// Passes deferred appends to Raft for as long as apply keeps up.
    pub(super) fn resume_deferred_appends(&mut self) {
        while !self.deferred_appends.is_empty() && !self.is_apply_behind() {
            let Some(message) = self.deferred_appends.pop() else { break };
            // The leader may have changed while the message was deferred.
            if self.core.admit(&message).is_ok() && !self.snapshot_install.is_pending() {
                self.core.step(message);
            }
        }
    }

    /// Handles a peer message, passing Raft messages to Raft.
    pub(super) fn handle_message(
        &mut self,
        now_ms: u64,
        message: Message,
        proposals: &mut StepProposals,
        effects: &mut Effects,
    ) {
        if let Err(reason) = self.core.admit(&message) {
            effects.invalid_messages.push((message.from, reason));
            return;
        }
        if matches!(message.kind, MessageKind::RecoverRequest | MessageKind::RecoverResponse | MessageKind::Recovered) {
            return self.handle_recovery(now_ms, &message, effects);
        }

        if self.core.has_member(message.from) {
            self.links.record_contact(message.from, now_ms);
            self.followers.record_contact(message.from, now_ms);
        }
        if message.term >= self.core.term() {
            let log_end = || (self.core.term_at(self.core.last_index()), self.core.last_index());
            self.proposals.isolation.record_message(now_ms, &message, log_end);
            self.record_sign_of_quorum(now_ms, message.kind);
            if message.kind == MessageKind::Append {
                self.health.record_leader_commit(message.commit);
            }
        }

        match message.kind {
            // Appends wait while apply is behind, and never overtake those that already wait.
            MessageKind::Append if !self.deferred_appends.is_empty() || self.is_apply_behind() => {
                self.deferred_appends.put(message)
            }
            MessageKind::Propose => proposals.forwarded.push(message),
            MessageKind::ProposeRejected => {
                let term = self.core.raft_status().term;
                self.proposals.handle_returned(now_ms, message, term, &mut effects.rejected);
            }
            MessageKind::LeaseQuery => {
                let status = self.core.raft_status();
                // A query that is not queued is dropped. The requester retries with the current leader.
                if status.leading && status.term == message.term && self.reads.pending() < MAX_READS {
                    self.receive_lease_queries(now_ms, &message, effects);
                }
            }
            MessageKind::LeaseQueryResponse => {
                self.lease_queries.handle_responses(now_ms, message.lease_responses(), &mut effects.lease_responses)
            }
            // The Raft thread handles these directly.
            MessageKind::CompareRequest | MessageKind::CompareResponse => {}
            // Raft sees a snapshot only once it is staged, and then no messages until the log restarts after it. Peers
            // resend them.
            MessageKind::Snapshot => {}
            _ if self.snapshot_install.is_pending() => {}
            MessageKind::HeartbeatResponse => {
                let from = message.from;
                self.space.record_report(&message);
                self.core.step(message);
                self.advance_transfer(now_ms, from, effects);
            }
            MessageKind::Heartbeat if message.term < self.core.term() && self.core.is_syncing_candidacy() => {
                self.announce_candidacy(message.from, effects);
            }
            MessageKind::RequestPreVote => {
                self.record_candidacy(now_ms, message.from);
                self.core.step(message);
            }
            _ => self.core.step(message),
        }
    }

    /// Returns whether this follower has too much left to apply.
    fn is_apply_behind(&self) -> bool {
        let status = self.core.raft_status();
        let unapplied = status.commit.0.saturating_sub(self.applied.0);
        let uses_too_much_memory = unapplied > 0 && self.core.memory_bytes() > MAX_UNAPPLIED_BYTES;
        !status.leading && (unapplied > MAX_UNAPPLIED || uses_too_much_memory)
    }
}

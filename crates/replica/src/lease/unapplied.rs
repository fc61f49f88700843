//! Tracks which leases the leader's unapplied entries grant or revoke, so that renewals of other leases need not wait.
//!
//! The leader answers renewals from its *lessor*, which holds the lease deadlines and learns of an entry only when that
//! is applied. Suppose that apply is at index 10, and entry 12 revokes lease A. A renewal of A must wait until entry 12
//! is applied, or it could succeed for a revoked lease. No unapplied entry *concerns* lease B, so a renewal of B need
//! not wait for apply, which may be busy with another client's writes.
//!
//! In each Raft step, `pending_queries` passes the new entries to [`UnappliedEntries::add`], and the commit and applied
//! indexes to [`UnappliedEntries::advance`]. It then asks [`UnappliedEntries::concern`] about each renewal.
//!
//! A *checkpoint* is a lease's remaining time, recorded in the log. A renewal is acknowledged only after an entry that
//! *clears* the checkpoint has committed, so those entries are tracked too.
//!
//! Expiries need no tracking: this leader proposes an expiry only for a lease that its lessor already refuses to renew.
//! Each record here belongs to an unapplied entry, which bounds the memory.

use std::collections::{BTreeMap, VecDeque};

use conclave_state::state::{LeaseEffect, decode_entry};
use conclave_storage::types::{LeaseId, LogIndex, Term};
use conclave_wire::conclave::{
    admin::v1::import_znodes_request::Step,
    raft::v1::{ZkAttach, ZkCommand, command::Kind, zk_command::Action},
};

use crate::{
    log::{EntryKind, LogEntry},
    raft::{conf_changes::command_number, message::LeaseOp},
};

/// The protobuf field numbers of puts, deletions and transactions in a command. These are frequent and never grant or
/// revoke a lease, so they are skipped without decoding.
const KEY_COMMANDS: std::ops::RangeInclusive<u32> = 1..=3;

/// Leases and ZooKeeper sessions have separate IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Lease(i64),
    ZooKeeperSession(i64),
    AllZooKeeperSessions,
}

/// The lease changes that one term's leader has logged and not applied.
#[derive(Debug)]
pub(super) struct UnappliedEntries {
    pub(super) term: Term,
    /// The term's first entry. Earlier ones may concern any lease.
    first: LogIndex,
    /// The index of the last unapplied entry that concerns each lease or session.
    last_change: BTreeMap<Subject, LogIndex>,
    /// The same changes in log order, to forget them once they are applied.
    changes: VecDeque<(LogIndex, Subject)>,
    /// Entries that clear a lease's TTL checkpoint. A renewal of that lease waits for their commit, but not for apply.
    uncommitted_clears: VecDeque<(LogIndex, LeaseEffect)>,
}

impl UnappliedEntries {
    pub(super) fn starting_at(first: &LogEntry) -> Self {
        Self {
            term: first.term,
            first: first.index,
            last_change: BTreeMap::new(),
            changes: VecDeque::new(),
            uncommitted_clears: VecDeque::new(),
        }
    }

    pub(super) fn add(&mut self, logged: &LogEntry) {
        if logged.kind != EntryKind::Normal
            || command_number(&logged.data).is_none_or(|number| KEY_COMMANDS.contains(&number))
        {
            return;
        }
        let Ok(entry) = decode_entry(logged.data.clone()) else { return };
        let term = self.term;

        let subject = match entry.command.and_then(|command| command.kind) {
            Some(Kind::LeaseGrant(grant) | Kind::EssentialLeaseGrant(grant)) => Subject::Lease(grant.id),
            Some(Kind::LeaseRevoke(revoke)) => Subject::Lease(revoke.id),
            Some(Kind::Zookeeper(ZkCommand { action: Some(action), .. })) => match action {
                Action::Attach(ZkAttach { session: Some(session), .. }) => Subject::ZooKeeperSession(session),
                Action::Close(order) => Subject::ZooKeeperSession(order.session),
                Action::Import(import) | Action::StagedImport(import) => match import.step {
                    // These steps can end every session.
                    Some(Step::Begin(_) | Step::Finish(_)) => Subject::AllZooKeeperSessions,
                    Some(Step::Batch(_) | Step::Abort(_) | Step::BeginSubtree(_) | Step::FinishSubtree(_)) | None => {
                        return;
                    }
                },
                Action::Attach(_) | Action::Write(_) | Action::Expire(_) | Action::Reap(_) => return,
            },
            // Apply ignores a checkpoint that was proposed in another term, so such an entry clears nothing.
            Some(Kind::LeaseCheckpoint(checkpoints))
                if entry.header.is_some_and(|header| header.proposer_term == term.0) =>
            {
                // A remaining time of 0 encodes a clear.
                for clear in checkpoints.leases.iter().filter(|lease| lease.left_ms == 0) {
                    let effect = LeaseEffect::Checkpointed {
                        id: LeaseId(clear.id),
                        checkpointed: false,
                        term,
                        number: clear.number,
                    };
                    self.uncommitted_clears.push_back((logged.index, effect));
                }
                return;
            }
            _ => return,
        };
        debug_assert!(
            self.changes.back().is_none_or(|(last, _)| *last < logged.index),
            "entries are added in log order"
        );
        self.last_change.insert(subject, logged.index);
        self.changes.push_back((logged.index, subject));
    }

    /// Forgets the applied changes, and returns the clears of checkpoints that have committed since the last call.
    pub(super) fn advance(&mut self, commit: LogIndex, applied: LogIndex) -> Vec<LeaseEffect> {
        let applied_changes = self.changes.partition_point(|(index, _)| *index <= applied);
        for (index, subject) in self.changes.drain(..applied_changes) {
            if self.last_change.get(&subject) == Some(&index) {
                self.last_change.remove(&subject);
            }
        }

        debug_assert!(
            self.last_change.len() <= self.changes.len(),
            "a lease is tracked only while a change to it is unapplied"
        );

        let committed_clears = self.uncommitted_clears.partition_point(|(index, _)| *index <= commit);
        self.uncommitted_clears.drain(..committed_clears).map(|(_, effect)| effect).collect()
    }

    /// Returns whether an entry after `applied` may grant or end the lease or session that `op` addresses.
    pub(super) fn concern(&self, op: LeaseOp, LeaseId(id): LeaseId, applied: LogIndex) -> bool {
        if applied < self.first {
            return true;
        }
        let changes = |subject| self.last_change.get(&subject).is_some_and(|index| *index > applied);
        match op {
            LeaseOp::RenewZooKeeper => changes(Subject::ZooKeeperSession(id)) || changes(Subject::AllZooKeeperSessions),
            _ => changes(Subject::Lease(id)),
        }
    }
}

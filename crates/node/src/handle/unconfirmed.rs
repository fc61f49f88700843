//! Inspects the end of the log of a member that restarted after a crash and has found no leader.
//!
//! The entries after the applied index are *unconfirmed*: only a leader can tell whether they were committed. Until one
//! does, the member rejects clients. The registry may still serve lookups, provided that those entries cannot change
//! who may read, or whether this member may serve at all.

use conclave_replica::log::{LogEntry, ReadError};
use conclave_state::{
    alarm, members,
    state::{Properties, Request, decode_entry},
};
use conclave_wire::conclave::raft::v1::command::Kind;

use super::Handle;

const MAX_UNCONFIRMED_ENTRIES: usize = 1_024;

impl Handle {
    /// Whether the member waits for a leader only to confirm a few entries, none of which changes users, alarms or
    /// members. Its state then suits readers that accept stale data. Reads the log, and may block.
    #[must_use]
    pub fn lacks_only_recent_data(&self) -> bool {
        let view = self.read_view();
        let status = self.status();
        if !self.readiness().get().waits_only_for_leader()
            || status.leader.is_some()
            || self.alarms().iter().any(|alarm| alarm.kind == alarm::Kind::CORRUPT)
            || members::get(&view.view, status.member).is_none_or(|own| !own.has_started())
        {
            return false;
        }

        let mut next = view.applied.next();
        for _ in 0..MAX_UNCONFIRMED_ENTRIES {
            match (self.log)(next, next.next()) {
                Ok(entries) if entries.iter().all(is_routine) => next = next.next(),
                // The log ends here, and all its unconfirmed entries are routine.
                Err(ReadError::Unavailable) => return true,
                Ok(_) | Err(_) => return false,
            }
        }
        false
    }
}

/// Whether an entry leaves users, alarms and members alone. The commands that change those are recognized by needing
/// the root role.
fn is_routine(logged: &LogEntry) -> bool {
    let Ok(entry) = decode_entry(logged.data.clone()) else { return false };
    match entry.command.and_then(|command| command.kind) {
        // An empty entry, such as a new leader's first, changes nothing.
        None => logged.data.is_empty(),
        // These change only keys, their history and leases, whatever permission they need.
        Some(Kind::Compact(_) | Kind::EssentialTxn(_) | Kind::EssentialLeaseGrant(_)) => true,
        Some(kind) => !matches!(Properties::of(&kind).permission, Request::Root | Request::MemberOrRoot),
    }
}

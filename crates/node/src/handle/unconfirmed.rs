//! Inspects the end of the log of a member that restarted after a crash and has found no leader.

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
            || members::get(&view.view, status.member).is_none_or(|own| own.name.is_empty())
        {
            return false;
        }

        let mut next = view.applied.next();
        for _ in 0..MAX_UNCONFIRMED_ENTRIES {
            match (self.log)(next, next.next()) {
                Ok(entries) if entries.iter().all(is_routine) => next = next.next(),
                // `Unavailable` marks the end of the log.
                outcome => return matches!(outcome, Err(ReadError::Unavailable)),
            }
        }
        false
    }
}

fn is_routine(logged: &LogEntry) -> bool {
    let Ok(entry) = decode_entry(logged.data.clone()) else { return false };
    match entry.command.and_then(|command| command.kind) {
        None => logged.data.is_empty(),
        Some(Kind::Compact(_) | Kind::EssentialTxn(_) | Kind::EssentialLeaseGrant(_)) => true,
        Some(kind) => !matches!(Properties::of(&kind).permission, Request::Root | Request::MemberOrRoot),
    }
}

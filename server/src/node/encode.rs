//! From a command to the bytes of a log entry.

use bytes::Bytes;
use conclave_proto::conclave::raft::v1 as entry;

use super::{mailbox::Ticket, shared::Identity};
use crate::types::Term;

/// The lowest level that has a command: a member below it stops before it applies the entry. All commands that exist
/// are of the first level.
#[must_use]
pub(super) fn required_level(_command: &entry::command::Kind) -> u32 {
    1
}

/// The entry that holds `command`, on behalf of who waits under `ticket`.
#[must_use]
pub fn entry(
    identity: Identity,
    ticket: Ticket,
    term: Term,
    idempotency: Bytes,
    command: entry::command::Kind,
) -> entry::Entry {
    entry::Entry {
        header: Some(entry::Header {
            required_level: required_level(&command),
            request_id: Some(entry::RequestId { member: identity.member.0, boot: identity.boot, sequence: ticket.0 }),
            idempotency_key: idempotency,
            caller: None,
            proposer_term: term.0,
            wall_clock_ms: 0,
        }),
        command: Some(entry::Command { kind: Some(command) }),
    }
}

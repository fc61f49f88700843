//! Builds log entries from commands.
//!
//! An entry names the [feature level](conclave_state::version) that it requires. That also selects how apply treats
//! it, so that all members make the same choice.

use bytes::Bytes;
use conclave_replica::raft::request::RequestToken;
use conclave_state::{
    auth::DELETED_USERS_LEVEL,
    error::Error,
    mvcc::{LARGE_VALUE_BYTES, LARGE_VALUE_LEVEL},
    state::{self, Properties},
};
use conclave_storage::types::{MAX_ENTRY_BYTES, Term};
use conclave_wire::conclave::raft::v1 as entry;

use crate::runtime::identity::Identity;

/// The largest entry that members at feature level 1 accept from their leader.
pub(crate) const LEVEL_1_ENTRY_BYTES: usize = 32 << 20;
/// Maximum bytes that the sequence number adds to an entry after it was measured.
const SEQUENCE_BYTES: usize = 16;

/// Checks that every member can store and decode an entry of `size` bytes, and selects the newest behaviour that all of
/// them support. `is_at_level` is called only for the entries that depend on it.
pub(crate) fn fit_to_cluster(
    entry: &mut entry::Entry,
    size: usize,
    is_at_level: impl Fn(u32) -> bool,
) -> Result<(), Error> {
    let size = size + SEQUENCE_BYTES;
    if size > MAX_ENTRY_BYTES || (size > LEVEL_1_ENTRY_BYTES && !is_at_level(2)) {
        return Err(Error::RequestTooLarge);
    }
    if let Some(entry::Command { kind: Some(entry::command::Kind::Txn(txn)) }) = &entry.command {
        // Only the depth matters for decoding, so the number of operations is not limited here.
        state::check_nesting(txn, usize::MAX, state::MAX_TXN_DEPTH)?;
    }

    // From this level on, apply remembers an idempotent request by SHA-256 instead of CRC32C.
    if let Some(header) = &mut entry.header
        && !header.idempotency_key.is_empty()
        && is_at_level(state::SHA256_LEVEL)
    {
        header.required_level = header.required_level.max(state::SHA256_LEVEL);
    }

    // From this level on, apply keeps the name of a deleted user.
    if let Some(header) = &mut entry.header
        && matches!(&entry.command, Some(entry::Command { kind: Some(entry::command::Kind::UserDelete(_)) }))
        && is_at_level(DELETED_USERS_LEVEL)
    {
        header.required_level = header.required_level.max(DELETED_USERS_LEVEL);
    }

    // From this level on, apply stores a large value once, and its records refer to that copy.
    if let Some(header) = &mut entry.header
        && size >= LARGE_VALUE_BYTES
        && is_at_level(LARGE_VALUE_LEVEL)
    {
        header.required_level = header.required_level.max(LARGE_VALUE_LEVEL);
    }
    Ok(())
}

/// Builds the entry for `command`, on behalf of the request identified by `token`.
#[must_use]
pub fn entry(
    identity: Identity,
    token: RequestToken,
    term: Term,
    idempotency: Bytes,
    command: entry::command::Kind,
) -> entry::Entry {
    entry::Entry {
        header: Some(entry::Header {
            required_level: Properties::of(&command).level,
            request_id: Some(entry::RequestId { member: identity.member.0, boot: identity.boot, sequence: token.0 }),
            idempotency_key: idempotency,
            caller: None,
            proposer_term: term.0,
            wall_clock_ms: 0,
            note: None,
        }),
        command: Some(entry::Command { kind: Some(command) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_use_only_what_the_agreed_level_allows() {
        let fit = |key: &'static str, size, level: u32| {
            let header = entry::Header { required_level: 1, idempotency_key: key.into(), ..Default::default() };
            let mut entry = entry::Entry { header: Some(header), command: None };
            fit_to_cluster(&mut entry, size, |wanted| level >= wanted)
                .map(|()| entry.header.expect("a header").required_level)
        };
        assert_eq!([fit("", 9, 2), fit("key", 9, 1), fit("key", 9, 2)], [Ok(1), Ok(1), Ok(2)]);
        assert_eq!([fit("", 32 << 20, 1), fit("", 512 << 20, 2)], [Err(Error::RequestTooLarge), Ok(1)]);
        assert_eq!([fit("", 9, 3), fit("", 4096, 2), fit("", 4096, 3)], [Ok(1), Ok(1), Ok(3)]);
        assert_eq!(fit("", MAX_ENTRY_BYTES, 2), Err(Error::RequestTooLarge));
    }
}

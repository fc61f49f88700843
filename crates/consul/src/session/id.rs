//! Session IDs.

use conclave_storage::types::LeaseId;
use ring::digest::{SHA256, digest};

pub(super) fn random() -> String {
    let hex = format!("{:032x}", rand::random::<u128>());
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|digits| &hex[digits]).join("-")
}

/// A session ID that is not a UUID. The text is Consul's.
#[derive(Debug, thiserror::Error)]
#[error("failed session lookup: index error: {reason}")]
pub(crate) struct InvalidId {
    reason: &'static str,
}

/// Rejects an ID that is not a UUID.
pub(crate) fn check(id: &str) -> Result<(), InvalidId> {
    let reason = if id.len() != 36 {
        "UUID must be 36 characters"
    } else if !id.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit()) {
        "Invalid UUID"
    } else {
        return Ok(());
    };
    Err(InvalidId { reason })
}

/// Derives the ID of a session's lease, a positive number, from the session's ID.
///
/// A lagging member can thus renew a session that is not yet in its store. It cannot check the session's owner at that
/// point, so the derivation is a hash: a caller cannot construct a session ID that renews a lease of its choice.
pub(super) fn lease(id: &str) -> LeaseId {
    let hash = digest(&SHA256, id.as_bytes());
    let first = hash.as_ref().first_chunk().expect("a digest has 32 bytes");
    LeaseId((i64::from_be_bytes(*first) & i64::MAX).max(1))
}

//! Finds the sessions whose keys were written, so that a member need not look at the keys of each session.

use std::collections::BTreeSet;

use conclave_storage::types::{LeaseId, Revision};

use crate::mvcc::{self, Needs, ReadView};

const CHUNK_BYTES: usize = 64 << 10;
const MAX_REVISION_BYTES: usize = 4 << 20;

/// Returns the leases on which a key was put from revision `from` on, after reading about `max_bytes` at most.
///
/// `None` means any lease: the changes are compacted, or too large.
#[must_use]
pub fn leases_written(view: &ReadView, mut from: Revision, max_bytes: usize) -> Option<BTreeSet<LeaseId>> {
    let mut leases = BTreeSet::new();
    let mut chunks_left = max_bytes.div_ceil(CHUNK_BYTES);
    while from <= view.position.revision {
        chunks_left = chunks_left.checked_sub(1)?;
        let interest = |_: &[u8]| Needs::Metadata;
        let chunk =
            mvcc::feed_matching(&view.view, view.position, from, CHUNK_BYTES, MAX_REVISION_BYTES, &interest).ok()?;
        if chunk.next == from {
            return None;
        }

        let changes = chunk.changes.iter().flat_map(|(_, changes)| changes);
        leases.extend(changes.filter(|change| change.kv.lease != 0).map(|change| LeaseId(change.kv.lease)));
        from = chunk.next;
    }
    Some(leases)
}

//! Finds deletions whose previous value can still be read, for the console's list of deleted keys.
//!
//! Two column families record deletions. `gone` maps each deleted key to the revision of its latest deletion. `idx`
//! lists changes by key and revision: every deletion, but only some puts.
//!
//! A concurrent compaction may drop a value just after its deletion was found here. The caller's read of that value
//! then fails with `Compacted`.

use std::ops::ControlFlow;

use conclave_storage::{
    engine::{Family, Key, Read},
    types::{Revision, Sub},
};

use super::{Position, past, value::decode_gone};

/// Returns the revision of the latest deletion of `key` at or below `until`, unless it is compacted.
pub fn deletion_of_key(read: &impl Read, at: Position, key: &[u8], until: Revision) -> Option<Revision> {
    if until <= at.compacted {
        return None;
    }

    // Find the latest revision up to `until` at which the key was absent. If the key exists at `until`, the visitor
    // runs, and that is the revision before its creation.
    let mut absent_at = until;
    past::walk_one(read, key, until, &mut |_, stored| {
        absent_at = Revision(stored.create.0 - 1);
        ControlFlow::Break(())
    })
    .ok()?;

    // The key was absent then, so its last change up to that revision is a deletion, which `idx` must list. If the key
    // was never deleted, the seek finds another key's entry or none.
    let bound = Key::Idx { key: key.into(), revision: absent_at, sub: Sub(u32::MAX) }.encode();
    let (entry, _) = read.last_at_or_below(Family::Idx, &bound)?;
    let Ok(Key::Idx { key: found, revision, .. }) = Key::decode(Family::Idx, &entry) else { return None };
    (found[..] == *key && revision > at.compacted).then_some(revision)
}

/// Visits keys that were once deleted, in order. The revision is `None` if it is compacted or the key exists again.
pub fn visit_deleted(
    read: &impl Read,
    at: Position,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], Option<Revision>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let mut gone = read.scan(Family::Gone, from, to);
    while gone.valid() {
        let revision = decode_gone(gone.value());
        let is_restorable = revision > at.compacted && read.get(&Key::Cur(gone.key())).is_none();
        visit(gone.key(), is_restorable.then_some(revision))?;
        gone.next();
    }
    ControlFlow::Continue(())
}

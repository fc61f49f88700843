//! Reads the change feed in order, in complete revisions.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use conclave_storage::{
    engine::{Family, Key, Read},
    types::{Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;

use super::{
    Change, Position,
    past::{self, MissingHistory},
    value::{Record, corrupt, share},
};
use crate::error::Error;

/// A run of whole revisions from the change log.
#[derive(Debug, Default)]
pub struct FeedChunk {
    pub changes: Vec<(Revision, Vec<Change>)>,
    /// First revision not in the chunk.
    pub next: Revision,
}

/// Reads about `max_bytes` of changes starting at revision `from`, and at least one complete revision if any exists.
///
/// Returns `Err(Compacted)` if `from` is below the compacted revision. Changes of the compacted revision itself have no
/// previous version, as in etcd.
///
/// A concurrent compaction may drop the history, and the resulting gap also returns `Err(Compacted)`. Call this through
/// [`super::read_past`].
pub fn feed(read: &impl Read, at: Position, from: Revision, max_bytes: usize) -> Result<FeedChunk, Error> {
    feed_within(read, at, from, max_bytes, usize::MAX)
}

/// As [`feed`], but ends before a revision that takes more than `max_revision_bytes` of memory, even if that leaves the chunk
/// empty. Read such a revision with [`changes_of`].
pub fn feed_within(
    read: &impl Read,
    at: Position,
    from: Revision,
    max_bytes: usize,
    max_revision_bytes: usize,
) -> Result<FeedChunk, Error> {
    if from < at.compacted {
        return Err(Error::Compacted);
    }
    // The first revision has no changes, nor does the starting revision of a cluster restored from a backup.
    let mut first = from.max(Revision::FIRST.next());
    if first == at.compacted && !has_changes(read, first) {
        first = first.next();
    }
    let mut chunk = FeedChunk { changes: Vec::new(), next: first };
    let (mut bytes, mut revision_bytes) = (0, 0);
    walk(read, first, at.revision, &mut |revision, sub, encoded| {
        if chunk.next <= revision {
            if let Some((_, whole)) = chunk.changes.last_mut() {
                fill_prev_values(whole);
            }
            if bytes >= max_bytes && bytes > 0 {
                return ControlFlow::Break(());
            }
            chunk.changes.push((revision, Vec::new()));
            chunk.next = revision.next();
            revision_bytes = 0;
        }
        let loaded_bytes = encoded.len() + Record::decode(encoded).referenced_bytes();
        revision_bytes += size_of::<Change>() + loaded_bytes;
        if revision_bytes > max_revision_bytes {
            chunk.changes.pop();
            chunk.next = revision;
            return ControlFlow::Break(());
        }
        bytes += loaded_bytes;
        let holder = Bytes::copy_from_slice(encoded);
        let change = change(read, revision, sub, &holder, revision > at.compacted);
        chunk.changes.last_mut().expect("a revision was begun above").1.push(change);
        ControlFlow::Continue(())
    })?;
    if let Some((_, whole)) = chunk.changes.last_mut() {
        fill_prev_values(whole);
    }
    chunk.next = chunk.next.max(from);
    Ok(chunk)
}

/// Visits the changes of one revision as [`feed`] gives them, starting at `from`, which must exist. Returns the sub of the change
/// that `visit` declined, or `None` at the end of the revision.
///
/// A compaction may overtake the read, so the caller must check the compacted revision afterwards.
pub fn changes_of(
    view: &super::ReadView,
    revision: Revision,
    from: Sub,
    visit: &mut dyn FnMut(Change) -> ControlFlow<()>,
) -> Result<Option<Sub>, Error> {
    let key = |revision, sub| Key::Log { revision, sub }.encode();
    let mut log = view.view.scan(Family::Log, &key(revision, from), Some(&key(revision.next(), Sub(0))));
    let mut sub = from;
    while log.valid() && log.key() == key(revision, sub) {
        let mut change =
            change(&view.view, revision, sub, &Bytes::copy_from_slice(log.value()), revision > view.position.compacted);
        // If the revision changed the key twice, watchers get the version from before the revision.
        if change.prev.take_if(|prev| prev.mod_revision == revision.0).is_some()
            && change.kv.create_revision != revision.0
        {
            past::walk_one(&view.view, &change.kv.key, Revision(revision.0 - 1), &mut |_, stored| {
                change.prev = Some(stored.with_value(change.kv.key.clone(), stored.value.to_bytes(&view.view)));
                ControlFlow::Continue(())
            })?;
        }
        if visit(change).is_break() {
            return Ok(Some(sub));
        }
        sub = sub.next();
        log.next();
    }
    if log.valid() || sub == from { Err(Error::Compacted) } else { Ok(None) }
}

/// Returns whether the compacted revision has changes. Compaction keeps them, so `false` means that it never had any.
pub(super) fn has_changes(read: &impl Read, revision: Revision) -> bool {
    let bound = |revision| Key::Log { revision, sub: Sub(0) }.encode();
    read.scan(Family::Log, &bound(revision), Some(&bound(revision.next()))).valid()
}

/// For a key changed repeatedly in one revision, sets each `prev` to the version from before the revision, or to `None`
/// for a creation.
fn fill_prev_values(changes: &mut [Change]) {
    let replaces_own =
        |change: &Change| change.prev.as_ref().is_some_and(|prev| prev.mod_revision == change.kv.mod_revision);
    if !changes.iter().any(replaces_own) {
        return;
    }
    let mut before: BTreeMap<Bytes, Option<KeyValue>> = BTreeMap::new();
    for change in changes {
        let first = before.entry(change.kv.key.clone()).or_insert_with(|| change.prev.clone());
        let creates = change.kv.create_revision == change.kv.mod_revision;
        change.prev = first.clone().filter(|_| !creates);
    }
}

pub(super) fn change(read: &impl Read, revision: Revision, sub: Sub, holder: &Bytes, with_prev: bool) -> Change {
    let record = Record::decode(holder);
    let key = share(holder, record.key);
    let prev = record.before.filter(|_| with_prev).map(|before| before.key_value(read, key.clone(), holder));
    let mut kv = KeyValue { key, mod_revision: revision.0, ..KeyValue::default() };
    if let Some(new) = &record.new {
        kv.create_revision = new.create.0;
        kv.version = new.version;
        kv.lease = new.lease.0;
        kv.value = new.value.to_shared(read, holder);
    }
    Change { kind: record.kind(), sub, kv, prev }
}

/// Called with revision, sub and the encoded [`Record`].
pub(super) type VisitChange<'v> = dyn FnMut(Revision, Sub, &[u8]) -> ControlFlow<()> + 'v;

/// Visits all changes of revisions `from..=to`, where `from` is above the first revision.
///
/// Each revision has changes numbered consecutively from 0, so any gap before its last remaining change is detected.
pub(super) fn walk(
    read: &impl Read,
    from: Revision,
    to: Revision,
    visit: &mut VisitChange<'_>,
) -> Result<(), MissingHistory> {
    if from > to {
        return Ok(());
    }
    let bound = |revision| Key::Log { revision, sub: Sub(0) }.encode();
    let mut log = read.scan(Family::Log, &bound(from), Some(&bound(to.next())));
    let mut expected = (from, Sub(0));
    while log.valid() {
        let Ok(Key::Log { revision, sub }) = Key::decode(Family::Log, log.key()) else {
            corrupt("change's key", log.key())
        };
        let begins_next = expected.1 > Sub(0) && (revision, sub) == (expected.0.next(), Sub(0));
        if (revision, sub) != expected && !begins_next {
            return Err(MissingHistory);
        }
        expected = (revision, sub.next());
        if visit(revision, sub, log.value()).is_break() {
            return Ok(());
        }
        log.next();
    }
    // The last revision must have been reached, and with it all before it.
    if expected.0 == to && expected.1 > Sub(0) { Ok(()) } else { Err(MissingHistory) }
}

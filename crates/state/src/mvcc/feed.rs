//! Reads the changes to all keys in revision order, for lagging watchers, exports, hashes and counts.
//!
//! The changes come from the column family `log`. Each is identified by its revision and its *sub*, its index within
//! the revision, and stores the version that it replaced. A large value is stored separately and costs a further read,
//! so a caller states which values it [`Needs`].
//!
//! - [`feed`] and [`feed_matching`] return whole revisions.
//! - [`changes_of`] visits part of one revision that is too large for memory.
//! - [`walk`] and [`sweep`] visit the encoded records.
//!
//! A compaction can remove records even from a view that is already open, so every read checks for gaps.
//! The parameter `at` holds the current and compacted revisions of that view.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use conclave_storage::{
    engine::{Family, Key, Read, Sweep, View},
    types::{Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;

use super::{
    Change, Position,
    large::Value,
    past::{self, MissingHistory},
    value::{ChangePosition, Record, corrupt, share},
};
use crate::error::Error;

/// A run of whole revisions from the change log.
#[derive(Debug, Default)]
pub struct FeedChunk {
    pub changes: Vec<(Revision, Vec<Change>)>,
    /// First revision not in the chunk.
    pub next: Revision,
}

/// What a reader needs of the changes to one key. A large value that is not needed is left empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    Nothing,
    /// The key, revisions, version and lease.
    Metadata,
    /// Also the new value.
    Value,
    /// Also the value that the change replaced.
    BothValues,
}

/// Tells what a reader needs of each key.
pub type Interest<'i> = dyn Fn(&[u8]) -> Needs + 'i;

impl Needs {
    /// The total length of the change's large values that a reader with these needs must load.
    fn loaded_bytes(self, change: &Record<'_>) -> usize {
        match self {
            Self::Nothing | Self::Metadata => 0,
            Self::Value => change.new.map_or(0, |new| new.value.referenced_bytes()),
            Self::BothValues => change.referenced_bytes(),
        }
    }
}

/// Reads about `max_bytes` of changes starting at revision `from`, and at least one complete revision if any exists.
///
/// Returns `Err(Compacted)` if `from` is below the compacted revision. Changes of the compacted revision itself have no
/// previous version, as in etcd.
///
/// A concurrent compaction may drop the history, and the resulting gap also returns `Err(Compacted)`. Call this through
/// [`super::read_unless_compacted`].
pub fn feed(read: &impl Read, at: Position, from: Revision, max_bytes: usize) -> Result<FeedChunk, Error> {
    feed_matching(read, at, from, max_bytes, usize::MAX, &|_| Needs::BothValues)
}

/// As [`feed`], but omits the changes to keys for which `interest` returns [`Needs::Nothing`], so a revision in the
/// chunk may have no changes. Omitted records still count towards `max_bytes` and `max_revision_bytes`.
///
/// Ends before a revision that takes more than `max_revision_bytes` of memory, even if that leaves the chunk empty. Read
/// such a revision with [`changes_of`].
pub fn feed_matching(
    read: &impl Read,
    at: Position,
    from: Revision,
    max_bytes: usize,
    max_revision_bytes: usize,
    interest: &Interest<'_>,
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
    let mut chunk_bytes = 0;
    let mut revision_bytes = 0;
    walk(read, first, at.revision, &mut |revision, sub, encoded| {
        let starts_revision = chunk.next <= revision;
        if starts_revision {
            // `chunk_bytes > 0` admits the first revision even if `max_bytes` is 0.
            if chunk_bytes >= max_bytes && chunk_bytes > 0 {
                return ControlFlow::Break(());
            }
            chunk.changes.push((revision, Vec::new()));
            chunk.next = revision.next();
            revision_bytes = 0;
        }

        let record = Record::decode(encoded);
        let needs = interest(record.key);
        let loaded_bytes = encoded.len() + needs.loaded_bytes(&record);
        revision_bytes += size_of::<Change>() + loaded_bytes;
        if revision_bytes > max_revision_bytes {
            // Take back the part of this revision that was already added.
            chunk.changes.pop();
            chunk.next = revision;
            return ControlFlow::Break(());
        }
        chunk_bytes += loaded_bytes;

        if needs > Needs::Nothing {
            let change = load_change(read, at, (revision, sub), encoded, needs);
            let (_, changes) = chunk.changes.last_mut().expect("a revision was begun above");
            changes.push(change);
        }
        ControlFlow::Continue(())
    })?;

    for (_, changes) in &mut chunk.changes {
        fill_prev_values(changes);
    }
    Ok(chunk)
}

/// Visits the changes of one revision, starting at the sub `from`, which must exist. Returns the sub at which `visit`
/// returned `Break`, or `None` at the end of the revision.
///
/// Unlike [`feed_matching`], this visits every change. `interest` decides only which large values are loaded.
///
/// If a concurrent compaction removes the revision's last changes, that looks like the end of the revision. The caller
/// must therefore check the compacted revision afterwards.
pub fn changes_of(
    view: &super::ReadView,
    revision: Revision,
    from: Sub,
    interest: &Interest<'_>,
    visit: &mut dyn FnMut(Change) -> ControlFlow<()>,
) -> Result<Option<Sub>, Error> {
    let key = |revision, sub| Key::Log { revision, sub }.encode();
    let mut log = view.view.scan(Family::Log, &key(revision, from), Some(&key(revision.next(), Sub(0))));
    let mut sub = from;
    while log.valid() && log.key() == key(revision, sub) {
        let needs = interest(Record::decode(log.value()).key);
        let mut change = load_change(&view.view, view.position, (revision, sub), log.value(), needs);
        // If the revision changed the key twice, watchers get the version from before the revision.
        let prev_in_same_revision = change.prev.take_if(|prev| prev.mod_revision == revision.0).is_some();
        let created_in_revision = change.kv.create_revision == revision.0;
        if prev_in_same_revision && !created_in_revision {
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

    // A record that remains is out of sequence. If none was read, the change at `from` is gone.
    let has_gap = log.valid() || sub == from;
    if has_gap { Err(Error::Compacted) } else { Ok(None) }
}

/// Returns whether `log` holds a change of `revision`. A compaction keeps the changes of the compacted revision itself,
/// so for that revision `false` means that it never had any.
pub(super) fn has_changes(read: &impl Read, revision: Revision) -> bool {
    let bound = |revision| Key::Log { revision, sub: Sub(0) }.encode();
    read.scan(Family::Log, &bound(revision), Some(&bound(revision.next()))).valid()
}

/// For a key changed repeatedly in one revision, sets each `prev` to the version from before the revision, or to `None`
/// for a creation.
fn fill_prev_values(changes: &mut [Change]) {
    let prev_in_same_revision =
        |change: &Change| change.prev.as_ref().is_some_and(|prev| prev.mod_revision == change.kv.mod_revision);
    if !changes.iter().any(prev_in_same_revision) {
        return;
    }
    let mut before: BTreeMap<Bytes, Option<KeyValue>> = BTreeMap::new();
    for change in changes {
        let first = before.entry(change.kv.key.clone()).or_insert_with(|| change.prev.clone());
        let creates = change.kv.create_revision == change.kv.mod_revision;
        change.prev = if creates { None } else { first.clone() };
    }
}

fn load_change(
    read: &impl Read,
    at: Position,
    (revision, sub): ChangePosition,
    encoded: &[u8],
    needs: Needs,
) -> Change {
    // The key and the small values are slices of this one copy.
    let holder = &Bytes::copy_from_slice(encoded);
    let load = |value: Value<'_>, is_needed: bool| {
        if is_needed || !value.is_large() { value.to_shared(read, holder) } else { Bytes::new() }
    };

    let record = Record::decode(holder);
    let key = share(holder, record.key);
    // The compacted revision's changes have no previous version.
    let before = if revision > at.compacted { record.before } else { None };
    let prev = before.map(|before| before.with_value(key.clone(), load(before.value, needs == Needs::BothValues)));

    let mut kv = KeyValue { key, mod_revision: revision.0, ..KeyValue::default() };
    if let Some(new) = &record.new {
        kv.create_revision = new.create.0;
        kv.version = new.version;
        kv.lease = new.lease.0;
        kv.value = load(new.value, needs >= Needs::Value);
    }
    Change { kind: record.kind(), sub, kv, prev }
}

/// Called with revision, sub and the encoded [`Record`].
pub(super) type VisitChange<'v> = dyn FnMut(Revision, Sub, &[u8]) -> ControlFlow<()> + 'v;

/// Visits all changes of revisions `from..=to`, where `from` is above the first revision.
///
/// Fails if a revision is missing or its subs do not count up from 0. The number of changes in a revision is not
/// stored, so the loss of only its last changes goes unnoticed.
pub(super) fn walk(
    read: &impl Read,
    from: Revision,
    to: Revision,
    visit: &mut VisitChange<'_>,
) -> Result<(), MissingHistory> {
    walk_from(read, (from, Sub(0)), to, visit)
}

/// As [`walk`], but may start within a revision.
pub(super) fn walk_from(
    read: &impl Read,
    (from, first_sub): ChangePosition,
    to: Revision,
    visit: &mut VisitChange<'_>,
) -> Result<(), MissingHistory> {
    if from > to {
        return Ok(());
    }

    let bound = |revision, sub| Key::Log { revision, sub }.encode();
    let mut log = read.scan(Family::Log, &bound(from, first_sub), Some(&bound(to.next(), Sub(0))));
    let mut gaps = GapCheck { expected: (from, first_sub) };
    while log.valid() {
        let (revision, sub) = gaps.accept(log.key())?;
        if visit(revision, sub, log.value()).is_break() {
            return Ok(());
        }
        log.next();
    }
    gaps.finish(to)
}

/// As [`walk`], for an export: it reads ahead, and leaves the block cache to the clients.
pub(super) fn sweep(
    view: &View,
    from: Revision,
    to: Revision,
    visit: &mut VisitChange<'_>,
) -> Result<(), MissingHistory> {
    if from > to {
        return Ok(());
    }

    let [start, end] = [from, to.next()].map(|revision| Key::Log { revision, sub: Sub(0) }.encode());
    let mut log = Sweep::new(view.clone(), Family::Log, &start);
    let mut gaps = GapCheck { expected: (from, Sub(0)) };
    while let Some((key, encoded)) = log.entry().filter(|(key, _)| *key < end.as_slice()) {
        let (revision, sub) = gaps.accept(key)?;
        if visit(revision, sub, encoded).is_break() {
            return Ok(());
        }
        log.advance();
    }
    gaps.finish(to)
}

/// Checks that a pass over `log` misses no change.
struct GapCheck {
    expected: ChangePosition,
}

impl GapCheck {
    fn accept(&mut self, key: &[u8]) -> Result<ChangePosition, MissingHistory> {
        let Ok(Key::Log { revision, sub }) = Key::decode(Family::Log, key) else { corrupt("change's key", key) };
        // After change 1 of revision 7, the next record must be change 2 of revision 7, or change 0 of revision 8. The
        // latter is valid only once revision 7 has had a change, because no revision is empty.
        let (current_revision, next_sub) = self.expected;
        let begins_next = next_sub > Sub(0) && (revision, sub) == (current_revision.next(), Sub(0));
        if (revision, sub) != self.expected && !begins_next {
            return Err(MissingHistory);
        }
        self.expected = (revision, sub.next());
        Ok((revision, sub))
    }

    /// Fails if the pass ended before it saw a change of revision `last`.
    fn finish(self, last: Revision) -> Result<(), MissingHistory> {
        let (current_revision, next_sub) = self.expected;
        if current_revision == last && next_sub > Sub(0) { Ok(()) } else { Err(MissingHistory) }
    }
}

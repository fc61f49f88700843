//! Reads keys at a past revision: the current version if it is old enough, or else the version replaced by the first
//! later change.
//!
//! Each change stores the version it replaced, which identifies the previous change. A read follows this chain
//! backwards from any later change in the same generation of the key: the first one in `idx`, or the current version.
//! `idx` lists every deletion, so that ended generations are reachable, and one overwrite in [`STRIDE`], so that the
//! chain is short. Indexing every overwrite would add a third memtable insertion, the main cost of a put
//! (`docs/decisions/storage.md`).
//!
//! A compaction applied after the view was taken can drop history during the read (see
//! [`conclave_storage::engine::Engine::drop_history`]). The read may then find an `idx` entry without its change ([`MissingHistory`]),
//! or silently miss an `idx` entry. [`super::read_past`] therefore validates each historical read afterwards.

use std::ops::ControlFlow;

use conclave_storage::{
    engine::{Cursor, Family, Key, Read},
    types::{Revision, Sub},
};

use super::{
    query::{KeyRange, Span},
    value::{ChangePosition, Record, Stored, corrupt, decode_gone},
};

/// History referenced by `idx` is missing. Either it was dropped during the read, or this member has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MissingHistory;

/// Called with each key and version in key order. Returns `Break` to stop.
pub(super) type Visit<'v> = dyn FnMut(&[u8], Stored<'_>) -> ControlFlow<()> + 'v;

/// Interval, in versions of a key, between entries in `idx`.
const STRIDE: i64 = 8;

/// Returns whether the change is listed in `idx`. Read results would not differ if members disagreed on this.
pub(super) fn is_indexed(change: &Record<'_>) -> bool {
    change.new.as_ref().is_none_or(|new| new.version % STRIDE == 0)
}

/// All revisions and subs of a change lie below this.
const END: ChangePosition = (Revision(i64::MAX), Sub(u32::MAX));

/// Visits the keys of `range` as they were at `revision`.
pub(super) fn walk(
    read: &impl Read,
    range: &KeyRange,
    revision: Revision,
    visit: &mut Visit<'_>,
) -> Result<(), MissingHistory> {
    let (from, to) = match range.span() {
        Span::Empty => return Ok(()),
        Span::One(key) => return walk_one(read, key, revision, visit),
        Span::List { from, to } => (from, to),
    };
    let mut history = History { read, changes: read.scan(Family::Idx, &idx_key(from, (Revision(0), Sub(0))), None) };
    let mut current = read.scan(Family::Cur, from, to);
    let mut gone = read.scan(Family::Gone, from, to);
    // A key may be in both: `gone` keeps its entry when the key is created again.
    while current.valid() || gone.valid() {
        if current.valid() && (!gone.valid() || current.key() <= gone.key()) {
            let twice = gone.valid() && current.key() == gone.key();
            let stored = Stored::decode(current.value());
            let flow = if stored.modified <= revision {
                visit(current.key(), stored)
            } else {
                history.visit(current.key(), Some(stored.change_position()), revision, visit)?
            };
            if flow.is_break() {
                return Ok(());
            }
            current.next();
            if twice {
                gone.next();
            }
        } else {
            if decode_gone(gone.value()) > revision && history.visit(gone.key(), None, revision, visit)?.is_break() {
                return Ok(());
            }
            gone.next();
        }
    }
    Ok(())
}

/// The version of `key` that was valid at `revision`, if there was one.
pub(super) fn walk_one(
    read: &impl Read,
    key: &[u8],
    revision: Revision,
    visit: &mut Visit<'_>,
) -> Result<(), MissingHistory> {
    let mut latest = None;
    if let Some(bytes) = read.get(&Key::Cur(key)) {
        let stored = Stored::decode(&bytes);
        if stored.modified <= revision {
            let _ = visit(key, stored);
            return Ok(());
        }
        latest = Some(stored.change_position());
    }
    let changes = read.scan(Family::Idx, &idx_key(key, (revision.next(), Sub(0))), Some(&idx_key(key, END)));
    let _ = History { read, changes }.visit(key, latest, revision, visit)?;
    Ok(())
}

/// Counts the keys that `range` had at `revision` from its `current` count and the changes since.
///
/// Returns `None` if there are so many changes that walking the keys is cheaper, or if the log has a gap.
pub(super) fn count_by_undoing(read: &impl Read, range: &KeyRange, revision: Revision, current: u64) -> Option<u64> {
    let (growth, last) = growth_since(read, range, revision, current)?;
    current.checked_add_signed(-growth).filter(|_| last > revision)
}

/// Returns how many keys `range` has gained after `revision`, and the last revision in the log.
///
/// Returns `None` if that costs more than walking `allowance` keys, or if the log has a gap.
pub(super) fn growth_since(
    read: &impl Read,
    range: &KeyRange,
    revision: Revision,
    mut allowance: u64,
) -> Option<(i64, Revision)> {
    /// A change costs as much as one key of the walk, and one more for each so many bytes.
    const BYTES_PER_KEY: u64 = 4096;
    let (mut growth, mut last) = (0, revision);
    let mut log = read.scan(Family::Log, &Key::Log { revision: revision.next(), sub: Sub(0) }.encode(), None);
    while log.valid() {
        allowance = allowance.checked_sub(1 + log.value().len() as u64 / BYTES_PER_KEY)?;
        match Key::decode(Family::Log, log.key()) {
            Ok(Key::Log { revision, .. }) if revision <= last.next() => last = revision,
            _ => return None,
        }
        let change = Record::decode(log.value());
        if range.contains(change.key) {
            growth += i64::from(change.new.is_some()) - i64::from(change.before.is_some());
        }
        log.next();
    }
    Some((growth, last))
}

/// Looks up superseded versions. For ascending keys, its cursor only moves forward.
struct History<'r, R> {
    read: &'r R,
    changes: Cursor<'r>,
}

impl<R: Read> History<'_, R> {
    /// Visits the superseded version of `key` that was valid at `revision`, if any. `latest` is the change that made
    /// the current version, if one exists.
    fn visit(
        &mut self,
        key: &[u8],
        latest: Option<ChangePosition>,
        revision: Revision,
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<()>, MissingHistory> {
        self.changes.seek(&idx_key(key, (revision.next(), Sub(0))));
        let is_named = self.changes.valid() && self.changes.key() < idx_key(key, END).as_slice();
        let mut position = if is_named { Some(superseded_by(self.changes.key())) } else { latest };
        while let Some((by, sub)) = position {
            let bytes = self.read.get(&Key::Log { revision: by, sub }).ok_or(MissingHistory)?;
            let record = Record::decode(&bytes);
            position = match record.before {
                _ if record.key != key => corrupt("superseding change", &bytes),
                Some(before) if before.modified <= revision => return Ok(visit(key, before)),
                Some(before) if before.change_position() < (by, sub) => Some(before.change_position()),
                Some(_) => corrupt("superseding change", &bytes),
                // Created after the revision that is read.
                None => None,
            };
        }
        Ok(ControlFlow::Continue(()))
    }
}

fn idx_key(key: &[u8], (revision, sub): ChangePosition) -> Vec<u8> {
    Key::Idx { key: key.into(), revision, sub }.encode()
}

fn superseded_by(encoded: &[u8]) -> ChangePosition {
    match Key::decode(Family::Idx, encoded) {
        Ok(Key::Idx { revision, sub, .. }) => (revision, sub),
        _ => corrupt("index key", encoded),
    }
}

//! Reads keys at a past revision, the *read revision*. The result for a key is its current version if that is old
//! enough, or else the version that the key's first later change replaced.
//!
//! Each change in `log` stores the version it replaced, which identifies the previous change. Suppose that a key was put
//! at revisions 3, 6 and 9, and is read at 4. Change 9 replaced the version of 6, which is too new. Change 6 replaced the
//! version of 3, which is the result.
//!
//! The read enters this chain at the key's first later change that the index `idx` lists, or else at the current version.
//! `idx` lists every deletion, because no later change leads back to a deletion. To keep the chain short, it also lists
//! every [`STRIDE`]th version of a key. Indexing every overwrite would add a third memtable insertion, the main cost of
//! a put (`docs/internals/decisions/storage.md`). A read of many keys skips most of these chains with *hints*: the
//! cached position of each key's first change after the read revision.
//!
//! A compaction applied after the view was taken can drop history during the read (see
//! [`conclave_storage::engine::Engine::drop_history`]). The read may then find an `idx` entry without its change ([`MissingHistory`]),
//! or silently miss an `idx` entry. [`super::read_unless_compacted`] therefore validates each historical read afterwards.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Cursor, Family, Key, Read},
    types::{Revision, Sub},
};

use super::{
    Effort, ReadView,
    heads::CurrentKeys,
    hints::ListHints,
    log_reader::LogReader,
    query::{KeyRange, Span},
    value::{ChangePosition, Record, Stored, corrupt, decode_gone},
    walk::{Fields, Visit},
};

/// History referenced by `idx` is missing. Either it was dropped during the read, or this member has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MissingHistory;

/// Interval, in versions of a key, between entries in `idx`.
const STRIDE: i64 = 8;

/// Returns whether the change is listed in `idx`. Reads need every deletion to be listed. The listed puts only shorten
/// the chain, so results would not differ if members chose different ones.
pub(super) fn is_indexed(change: &Record<'_>) -> bool {
    change.new.as_ref().is_none_or(|new| new.version % STRIDE == 0)
}

/// An upper bound for the position of any change: its revision, and its index within that revision.
const END: ChangePosition = (Revision(i64::MAX), Sub(u32::MAX));

/// The most keys that [`first_change`] looks at.
const MAX_PROBED_KEYS: usize = 16;

/// The effort of visiting a key that has no current version.
const DELETED_KEY_UNITS: usize = 1;

/// A key that exists now or has existed.
struct Candidate<'a> {
    key: &'a [u8],
    current: Option<Stored<'a>>,
    /// False if the key is known not to have been deleted after the revision that is read.
    may_be_deleted: bool,
}

/// Visits the current keys (`cur`) and the deleted ones (`gone`) in key order. If `visit` breaks, returns the key at
/// which it did.
fn visit_candidates(
    read: &impl Read,
    span: Span<'_>,
    revision: Revision,
    needs_values: bool,
    mut visit: impl FnMut(Candidate<'_>) -> Result<ControlFlow<()>, MissingHistory>,
) -> Result<Option<Bytes>, MissingHistory> {
    let (from, to) = match span {
        Span::Empty => return Ok(None),
        Span::One(key) => {
            let record = read.get(&Key::Cur(key));
            let flow = visit(Candidate { key, current: record.as_deref().map(Stored::decode), may_be_deleted: true })?;
            return Ok(flow.is_break().then(|| Bytes::copy_from_slice(key)));
        }
        Span::List { from, to } => (from, to),
    };

    let mut existing = CurrentKeys::new(read, from, to, needs_values);
    let mut gone = read.scan(Family::Gone, from, to);
    loop {
        let gone_key = gone.valid().then(|| gone.key());
        // Take the lower of the two cursors' keys.
        let (key, current) = match (existing.entry(), gone_key) {
            (Some((key, record)), _) if gone_key.is_none_or(|gone_key| key <= gone_key) => {
                (key, Some(Stored::decode(record)))
            }
            (_, Some(key)) => (key, None),
            (_, None) => return Ok(None),
        };
        // A key may be in both: `gone` keeps its entry when the key is created again.
        let is_in_cur = current.is_some();
        let is_in_gone = gone_key == Some(key);

        // A value in `gone` is the revision of the key's last deletion.
        let may_be_deleted = is_in_gone && decode_gone(gone.value()) > revision;
        if visit(Candidate { key, current, may_be_deleted })?.is_break() {
            return Ok(Some(Bytes::copy_from_slice(key)));
        }

        if is_in_cur {
            existing.advance();
        }
        if is_in_gone {
            gone.next();
        }
    }
}

/// Visits the keys of `span` as they were at `revision`, for [`super::walk::ReadRevision::walk_part`]. `effort` is the
/// work that the read may still do before it pauses. If that runs out or `visit` breaks, returns the key to resume at.
pub(super) fn walk(
    read: &impl Read,
    span: Span<'_>,
    revision: Revision,
    fields: Fields,
    effort: &mut Effort,
    visit: &mut Visit<'_>,
) -> Result<Option<Bytes>, MissingHistory> {
    let mut history = History::new(read, span, revision, fields);
    visit_candidates(read, span, revision, fields == Fields::All, |Candidate { key, current, may_be_deleted }| {
        if effort.is_spent() {
            return Ok(ControlFlow::Break(()));
        }
        effort.spend(current.map_or(DELETED_KEY_UNITS, |current| fields.units(key, &current)));

        if let Some(current) = current.filter(|current| history.is_old_enough(current)) {
            return Ok(visit(key, current));
        }
        // The key did not exist at the revision: it is absent or newer, and has not been deleted since.
        if !may_be_deleted && current.is_none_or(|current| current.create > revision) {
            return Ok(ControlFlow::Continue(()));
        }

        let latest = current.map(|current| current.change_position());
        let change = history.deciding_change(key, latest, effort)?;
        let replaced = change.and_then(|_| history.last_change()?.before);
        let Some(version) = replaced.filter(|version| history.is_old_enough(version)) else {
            return Ok(ControlFlow::Continue(()));
        };
        effort.spend(fields.units(key, &version));
        Ok(visit(key, version))
    })
}

/// Visits the version of `key` that was valid at `revision`, if there was one.
pub(super) fn walk_one(
    read: &impl Read,
    key: &[u8],
    revision: Revision,
    visit: &mut Visit<'_>,
) -> Result<(), MissingHistory> {
    let mut effort = Effort::UNLIMITED;
    walk(read, Span::One(key), revision, Fields::All, &mut effort, visit).map(drop)
}

/// Returns the first revision from `from` on that changes a key of `ranges`, or the view's next revision if none does.
/// It follows each key's own history instead of reading the log, so it returns `None` unless the keys are few.
///
/// The result is valid only if the compacted revision is still below `from` afterwards.
#[must_use]
pub fn first_change(view: &ReadView, ranges: &[&KeyRange], from: Revision) -> Option<Revision> {
    if from <= view.position.compacted || ranges.len() > MAX_PROBED_KEYS {
        return None;
    }
    let read_revision = Revision(from.0 - 1);
    // Gives up at a long run of tombstones, or at too many keys.
    let keys = view.view.with_bounded_scans(|bounded| few_keys(&bounded, ranges, read_revision)).flatten()?;

    let mut effort = Effort::UNLIMITED;
    let mut first = view.position.revision.next();
    for (key, latest) in keys {
        if latest.is_some_and(|(modified, _)| modified < from) {
            continue;
        }
        let mut history = History::new(&view.view, Span::One(&key), read_revision, Fields::Metadata);
        let change = history.deciding_change(&key, latest, &mut effort).ok()?;
        let Some((changed_at, _sub)) = change else { continue };
        let first_of_key = match history.last_change()?.before {
            // `deciding_change` does not follow a key that was created since `from` all the way back to its creation.
            Some(replaced) if replaced.create >= from => replaced.create,
            _ => changed_at,
        };
        first = first.min(first_of_key);
    }
    Some(first)
}

/// Returns the present and former keys of `ranges`, each with the change that made its current version.
/// Returns `None` if there are more than [`MAX_PROBED_KEYS`].
fn few_keys(
    read: &impl Read,
    ranges: &[&KeyRange],
    revision: Revision,
) -> Option<Vec<(Vec<u8>, Option<ChangePosition>)>> {
    let needs_values = false;
    let mut keys = Vec::new();
    for range in ranges {
        let stopped_at =
            visit_candidates(read, range.span(), revision, needs_values, |Candidate { key, current, .. }| {
                keys.push((key.to_vec(), current.map(|current| current.change_position())));
                Ok(if keys.len() > MAX_PROBED_KEYS { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            });
        if stopped_at != Ok(None) {
            return None;
        }
    }
    Some(keys)
}

/// Looks up superseded versions of the keys in one span. The keys must be looked up in ascending order.
struct History<'r, R> {
    read: &'r R,
    span: Span<'r>,
    revision: Revision,
    fields: Fields,
    /// A cursor over `idx`, opened for the first key that has changed.
    indexed: Option<Cursor<'r>>,
    hints: Option<ListHints<'r>>,
    log: LogReader<'r, R>,
}

impl<'r, R: Read> History<'r, R> {
    fn new(read: &'r R, span: Span<'r>, revision: Revision, fields: Fields) -> Self {
        let hints = match span {
            Span::List { from, to } => read.as_view().map(|view| ListHints::new(view, revision, from, to)),
            Span::Empty | Span::One(_) => None,
        };
        Self { read, span, revision, fields, indexed: None, hints, log: LogReader::new(read) }
    }

    /// Returns whether `version` existed by the read revision. If the read needs only create revisions, it is enough
    /// that the key existed by then, because its later versions have the same create revision.
    fn is_old_enough(&self, version: &Stored<'_>) -> bool {
        let valid_since = if self.fields == Fields::Creation { version.create } else { version.modified };
        valid_since <= self.revision
    }

    /// Follows the changes of `key` backwards, to one that replaced the wanted version or shows that the key was
    /// created after the read revision. Returns that change's position, or `None` if no change follows the read
    /// revision.
    ///
    /// `latest` is the position of the change that wrote the current version, or `None` if the key is now deleted.
    fn deciding_change(
        &mut self,
        key: &[u8],
        latest: Option<ChangePosition>,
        effort: &mut Effort,
    ) -> Result<Option<ChangePosition>, MissingHistory> {
        if let Some(position) = self.hints.as_ref().and_then(|hints| hints.follow(key, &mut self.log, effort)) {
            return Ok(Some(position));
        }

        let Some(mut position) = self.first_indexed(key, effort).or(latest) else { return Ok(None) };
        loop {
            self.log.move_to(position, effort);
            let encoded = self.log.record().ok_or(MissingHistory)?;
            let change = Record::decode(encoded);
            // Go further back only if the key already existed at the revision, and the replaced version is still too new.
            let too_new = change.before.filter(|before| before.create <= self.revision && !self.is_old_enough(before));
            let earlier = too_new.map(|version| version.change_position());
            if change.key != key || earlier.is_some_and(|earlier| earlier >= position) {
                corrupt("superseding change", encoded);
            }
            let Some(earlier) = earlier else { return Ok(Some(position)) };

            position = earlier;
            if let Some(hints) = &mut self.hints {
                hints.add_avoidable_lookup(effort);
            }
        }
    }

    /// Returns the change that [`Self::deciding_change`] has just found.
    fn last_change(&self) -> Option<Record<'_>> {
        self.log.record().map(Record::decode)
    }

    /// Returns the first change of `key` after the revision that `idx` lists.
    fn first_indexed(&mut self, key: &[u8], effort: &mut Effort) -> Option<ChangePosition> {
        if self.indexed.as_ref().is_some_and(|indexed| !indexed.valid()) {
            return None;
        }

        let Self { read, span, .. } = *self;
        let start = idx_key(key, (self.revision.next(), Sub(0)));
        let end = idx_key(key, END);
        let indexed = self.indexed.get_or_insert_with(|| match span {
            Span::List { to, .. } => read.scan(Family::Idx, &start, to.map(Key::idx_prefix).as_deref()),
            Span::Empty | Span::One(_) => read.scan(Family::Idx, &start, Some(&end)),
        });
        // The cursor is usually at the previous key's only entry, and a step costs less than a seek.
        if indexed.valid() && indexed.key() < start.as_slice() {
            effort.spend(1);
            indexed.next();
            indexed.seek(&start);
        }
        (indexed.valid() && indexed.key() < end.as_slice()).then(|| decode_idx_position(indexed.key()))
    }
}

fn idx_key(key: &[u8], (revision, sub): ChangePosition) -> Vec<u8> {
    Key::Idx { key: key.into(), revision, sub }.encode()
}

fn decode_idx_position(encoded: &[u8]) -> ChangePosition {
    match Key::decode(Family::Idx, encoded) {
        Ok(Key::Idx { revision, sub, .. }) => (revision, sub),
        _ => corrupt("index key", encoded),
    }
}

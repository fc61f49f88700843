//! Visits the keys of a range in ascending order, at any readable revision.
//!
//! Range reads, counts, hashes and exports all use this walk. [`ReadRevision::of`] validates the requested revision.
//! The current one is read directly from the column family `cur`, and `past` reconstructs an older one from history. A
//! walk pauses when it has used up its [`Effort`], a budget of work, and returns the key at which to continue.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Key, Read},
    types::Revision,
};

use super::{
    Effort, Position,
    heads::CurrentKeys,
    past::{self, MissingHistory},
    query::{KeyRange, Span},
    value::Stored,
};
use crate::error::Error;

/// Called with each key and version in key order. Returns `Break` to stop.
pub(super) type Visit<'v> = dyn FnMut(&[u8], Stored<'_>) -> ControlFlow<()> + 'v;

/// The parts of each version that a walk must get right. Fewer cost less.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fields {
    /// Only the create revision. At a past revision, the walk may visit a later version with the same create revision,
    /// which saves looking up the exact version in history.
    Creation,
    /// All but the value, which may be left empty.
    Metadata,
    All,
}

impl Fields {
    /// The effort of visiting a version, and of loading its value if that is needed.
    pub(super) fn units(self, key: &[u8], version: &Stored<'_>) -> usize {
        // `encoded` is what the record itself holds: a small value, or only the reference to a large one.
        let value_bytes = if self == Self::All { version.value.len() } else { version.value.encoded().len() };
        Effort::of_record(key.len() + value_bytes)
    }
}

/// A revision that may be read.
#[derive(Clone, Copy)]
pub(super) enum ReadRevision {
    /// Needs no history.
    Current,
    Past(Revision),
}

impl ReadRevision {
    pub(super) fn of(at: Position, requested: Revision) -> Result<Self, Error> {
        if requested > at.revision {
            return Err(Error::FutureRev);
        }
        if requested.0 <= 0 || requested == at.revision {
            return Ok(Self::Current);
        }
        if requested < at.compacted { Err(Error::Compacted) } else { Ok(Self::Past(requested)) }
    }

    /// Visits whole versions, without a pause.
    pub(super) fn walk(self, read: &impl Read, range: &KeyRange, visit: &mut Visit<'_>) -> Result<(), MissingHistory> {
        let mut effort = Effort::UNLIMITED;
        self.walk_part(read, range, Fields::All, &mut effort, visit).map(drop)
    }

    /// Visits versions until `visit` declines one or `effort` is spent. Returns the key at which to continue, or `None` at
    /// the end of the range.
    pub(super) fn walk_part(
        self,
        read: &impl Read,
        range: &KeyRange,
        fields: Fields,
        effort: &mut Effort,
        visit: &mut Visit<'_>,
    ) -> Result<Option<Bytes>, MissingHistory> {
        if let Self::Past(revision) = self {
            return past::walk(read, range.span(), revision, fields, effort, visit);
        }

        // Returns true if the walk stops at this key.
        let mut visit_or_stop = |key: &[u8], record: &[u8]| {
            if effort.is_spent() {
                return true;
            }
            let version = Stored::decode(record);
            effort.spend(fields.units(key, &version));
            visit(key, version).is_break()
        };
        match range.span() {
            Span::Empty => Ok(None),
            Span::One(key) => {
                let is_declined = read.get(&Key::Cur(key)).is_some_and(|record| visit_or_stop(key, &record));
                Ok(is_declined.then(|| Bytes::copy_from_slice(key)))
            }
            Span::List { from, to } => {
                let mut keys = CurrentKeys::new(read, from, to, fields == Fields::All);
                while let Some((key, record)) = keys.entry() {
                    if visit_or_stop(key, record) {
                        return Ok(Some(Bytes::copy_from_slice(key)));
                    }
                    keys.advance();
                }
                Ok(None)
            }
        }
    }
}

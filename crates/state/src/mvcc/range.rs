//! Reads of keys and ranges that run to their end in one call.
//!
//! `read` is a view or a batch of the store, and `at` holds its current and compacted revisions. The revision to read
//! at is part of the query.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::engine::{Family, Key, Read};

use super::{
    Effort, Position,
    query::{Query, Summary, Version, VersionRef},
    range_read::{Progress, RangeRead, Sink, Visitor, send},
    value::Stored,
    walk::ReadRevision,
};
use crate::error::Error;

/// Visits the versions that match `query`, in its order, and returns the totals.
///
/// A concurrent compaction may drop history, so run historical reads through [`super::read_unless_compacted`].
pub fn range(
    read: &impl Read,
    at: Position,
    query: &Query,
    visit: &mut dyn FnMut(VersionRef<'_>),
) -> Result<Summary, Error> {
    let mut sink = Visitor(|version: VersionRef<'_>| {
        visit(version);
        ControlFlow::Continue(())
    });
    Ok(range_into(read, at, query, &mut sink)?.expect("this sink never stops the read"))
}

/// As [`range`], but returns `None` as soon as the sink stops the read.
pub fn range_into(
    read: &impl Read,
    at: Position,
    query: &Query,
    sink: &mut impl Sink,
) -> Result<Option<Summary>, Error> {
    let mut effort = Effort::UNLIMITED;
    match RangeRead::new(query.clone()).step(read, at, sink, &mut effort)? {
        Progress::Done(summary) => Ok(Some(summary)),
        Progress::Declined => Ok(None),
        Progress::Paused => unreachable!("the effort is unlimited"),
    }
}

/// Visits keys in ascending order up to the limit of `query`, and returns the next key, if any.
///
/// The query must have no sort or revision bounds. Unlike [`range`], this does not count, so reading a long range in
/// chunks costs one scan.
pub fn read_chunk(
    read: &impl Read,
    at: Position,
    query: &Query,
    visit: &mut dyn FnMut(VersionRef<'_>),
) -> Result<Option<Bytes>, Error> {
    read_chunk_while(read, at, query, &mut |version| {
        visit(version);
        ControlFlow::Continue(())
    })
}

/// As [`read_chunk`], but also ends at a version that `visit` declines, and returns its key.
pub fn read_chunk_while(
    read: &impl Read,
    at: Position,
    query: &Query,
    visit: &mut dyn FnMut(VersionRef<'_>) -> ControlFlow<()>,
) -> Result<Option<Bytes>, Error> {
    assert!(query.is_plain(), "only a plain range is read in chunks");
    let revision = ReadRevision::of(at, query.revision)?;

    let mut sink = Visitor(visit);
    let mut effort = Effort::UNLIMITED;
    let mut seen = 0;
    let next = revision.walk_part(read, &query.range, query.fields(), &mut effort, &mut |key, stored| {
        if query.limit > 0 && seen == query.limit {
            return ControlFlow::Break(());
        }
        seen += 1;
        send(read, query, key, stored, &mut sink)
    })?;
    Ok(next)
}

/// Current version of one key.
pub fn get(read: &impl Read, key: &[u8]) -> Option<Version> {
    let bytes = read.get(&Key::Cur(key))?;
    Some(Stored::decode(&bytes).key_value(read, Bytes::copy_from_slice(key), &bytes))
}

/// The size of a part of the key space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    pub keys: u64,
    /// Total size of keys and values.
    pub bytes: u64,
    /// The key after them, if there is one.
    pub next: Option<Bytes>,
}

/// Measures up to `max` keys with `prefix`, starting at `from`.
pub fn measure(read: &impl Read, prefix: &[u8], from: &[u8], max: usize) -> Measured {
    let mut measured = Measured::default();
    let mut keys = read.scan(Family::Cur, from, None);
    while keys.valid() && keys.key().starts_with(prefix) {
        if measured.keys >= max as u64 {
            measured.next = Some(Bytes::copy_from_slice(keys.key()));
            break;
        }
        measured.keys += 1;
        measured.bytes += (keys.key().len() + Stored::decode(keys.value()).value.len()) as u64;
        keys.next();
    }
    measured
}

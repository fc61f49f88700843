//! Executes range reads: selection, ordering and counting (etcd-v3.md 5.2). Follows etcd 3.7's
//! `server/etcdserver/txn/range.go` and `server/storage/mvcc/kvstore_txn.go`.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::{Family, Key, Read},
    types::{LeaseId, Revision},
};

use super::{
    Position, count,
    past::{self, MissingHistory, Visit},
    query::{KeyRange, Query, Sort, Span, Summary, Version, VersionRef},
    select::TopN,
    totals::Totals,
    value::Stored,
};
use crate::error::Error;

/// Visits the versions that match `query`, in its order, and returns the totals.
///
/// A concurrent compaction may drop history, so run historical reads through [`super::read_past`].
pub fn range(
    read: &impl Read,
    at: Position,
    query: &Query,
    visit: &mut dyn FnMut(VersionRef<'_>),
) -> Result<Summary, Error> {
    struct Unbounded<'v>(&'v mut dyn FnMut(VersionRef<'_>));
    impl Sink for Unbounded<'_> {
        fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()> {
            self.0(version);
            ControlFlow::Continue(())
        }

        fn reserve(&mut self, _: usize) -> ControlFlow<()> {
            ControlFlow::Continue(())
        }
    }
    Ok(range_into(read, at, query, &mut Unbounded(visit))?.expect("this sink never stops the read"))
}

/// Receives the result of a range, and stops the read when it has no more memory.
pub trait Sink {
    /// Takes the next version of the result.
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()>;

    /// Allows a sort to hold `bytes` in all until the read ends.
    fn reserve(&mut self, bytes: usize) -> ControlFlow<()>;
}

/// As [`range`], but returns `None` as soon as the sink stops the read.
pub fn range_into(
    read: &impl Read,
    at: Position,
    query: &Query,
    sink: &mut impl Sink,
) -> Result<Option<Summary>, Error> {
    Ok(ReadRevision::of(at, query.revision)?.range(read, at, query, sink)?)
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
    let (_, next) = ReadRevision::of(at, query.revision)?.first(read, query, visit)?;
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

/// A revision that may be read.
#[derive(Clone, Copy)]
pub(super) enum ReadRevision {
    /// Needs only `cur`.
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

    /// The keys of a range with their versions, ascending by key.
    pub(super) fn walk(self, read: &impl Read, range: &KeyRange, visit: &mut Visit<'_>) -> Result<(), MissingHistory> {
        match self {
            Self::Past(revision) => past::walk(read, range, revision, visit),
            Self::Current => {
                walk_current(read, range, visit);
                Ok(())
            }
        }
    }

    fn count(self, read: &impl Read, range: &KeyRange) -> Result<u64, MissingHistory> {
        let current = count::count(read, range);
        let Self::Past(revision) = self else { return Ok(current) };
        if let Some(keys) = past::count_by_undoing(read, range, revision, current) {
            return Ok(keys);
        }
        let mut keys = 0;
        self.walk(read, range, &mut |_, _| {
            keys += 1;
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    fn range(
        self,
        read: &impl Read,
        at: Position,
        query: &Query,
        sink: &mut impl Sink,
    ) -> Result<Option<Summary>, MissingHistory> {
        if query.count_only {
            let keys = Totals::new(read, at, query.revision).get_or(&query.range, || self.count(read, &query.range))?;
            return Ok(Some(summary(keys, false)));
        }
        match query.sort {
            Some(sort) => self.sorted(read, query, sort, sink),
            None if query.is_filtered() => self.filtered(read, query, sink),
            None => self.page(read, at, query, sink),
        }
    }

    /// The first keys, and a count of the rest.
    fn page(
        self,
        read: &impl Read,
        at: Position,
        query: &Query,
        sink: &mut impl Sink,
    ) -> Result<Option<Summary>, MissingHistory> {
        // Clients derive a page's start from the previous page in different ways, but its first key is the same.
        let (is_paged, mut from_first) = (query.revision.0 > 0 && query.limit > 0, None);
        let (seen, next) = self.first(read, query, &mut |version| {
            if is_paged && from_first.is_none() {
                from_first = Some(query.range.at_or_above(Bytes::copy_from_slice(version.key)));
            }
            sink.push(version)
        })?;
        let Some(next) = next else { return Ok(Some(summary(seen as u64, false))) };
        if query.limit == 0 || seen < query.limit {
            return Ok(None);
        }
        let (totals, rest) = (Totals::new(read, at, query.revision), query.range.at_or_above(next));
        let keys = totals
            .get_or(from_first.as_ref().unwrap_or(&query.range), || Ok(seen as u64 + self.count(read, &rest)?))?;
        if is_paged {
            // A read that races with a compaction can see any number of keys. Its revision is never read again.
            totals.insert(&rest, keys.saturating_sub(seen as u64));
        }
        Ok(Some(summary(keys, true)))
    }

    fn count_from(self, read: &impl Read, query: &Query, from: Option<Bytes>) -> Result<u64, MissingHistory> {
        from.map_or(Ok(0), |from| self.count(read, &query.range.at_or_above(from)))
    }

    /// Visits keys until the limit is reached or one is declined. Returns their number and the key after them.
    fn first(
        self,
        read: &impl Read,
        query: &Query,
        visit: &mut (impl FnMut(VersionRef<'_>) -> ControlFlow<()> + ?Sized),
    ) -> Result<(usize, Option<Bytes>), MissingHistory> {
        let mut seen = 0;
        let mut next = None;
        self.walk(read, &query.range, &mut |key, stored| {
            if (seen == query.limit && query.limit > 0) || project(read, query, key, stored, &mut *visit).is_break() {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            seen += 1;
            ControlFlow::Continue(())
        })?;
        Ok((seen, next))
    }

    /// The first keys within the revision bounds, and a count of all keys.
    fn filtered(
        self,
        read: &impl Read,
        query: &Query,
        sink: &mut impl Sink,
    ) -> Result<Option<Summary>, MissingHistory> {
        let (mut walked, mut taken, mut next, mut flow) = (0, 0, None, ControlFlow::Continue(()));
        self.walk(read, &query.range, &mut |key, stored| {
            if query.admits(stored.create, stored.modified) {
                if taken == query.limit && query.limit > 0 {
                    next = Some(Bytes::copy_from_slice(key));
                    return ControlFlow::Break(());
                }
                taken += 1;
                flow = project(read, query, key, stored, |version| sink.push(version));
            }
            walked += 1;
            flow
        })?;
        let more = next.is_some();
        let count = walked + self.count_from(read, query, next)?;
        Ok(flow.is_continue().then(|| summary(count, more)))
    }

    /// The keys within the revision bounds, sorted, then cut to the limit.
    fn sorted(
        self,
        read: &impl Read,
        query: &Query,
        sort: Sort,
        sink: &mut impl Sink,
    ) -> Result<Option<Summary>, MissingHistory> {
        // Without a sort order, etcd takes one key more than the limit and sorts only those.
        let stops_early = sort.after_limit && !query.is_filtered() && query.limit > 0;
        let mut best = TopN::new(query, sort);
        let (mut walked, mut next, mut flow) = (0, None, ControlFlow::Continue(()));
        self.walk(read, &query.range, &mut |key, stored| {
            if stops_early && walked > query.limit {
                next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            walked += 1;
            if query.admits(stored.create, stored.modified) {
                best.offer(key, stored, &stored.value.load_if(query.reads_values(), read));
                flow = sink.reserve(best.bytes());
            }
            flow
        })?;
        if flow.is_break() {
            return Ok(None);
        }
        let count = walked as u64 + self.count_from(read, query, next)?;
        Ok(best.emit(sink).continue_value().map(|more| summary(count, more)))
    }
}

fn walk_current(read: &impl Read, range: &KeyRange, visit: &mut Visit<'_>) {
    match range.span() {
        Span::Empty => {}
        Span::One(key) => {
            if let Some(bytes) = read.get(&Key::Cur(key)) {
                let _ = visit(key, Stored::decode(&bytes));
            }
        }
        Span::List { from, to } => {
            let mut current = read.scan(Family::Cur, from, to);
            while current.valid() {
                if visit(current.key(), Stored::decode(current.value())).is_break() {
                    return;
                }
                current.next();
            }
        }
    }
}

/// Visits the fields of a version that `query` asks for.
fn project(
    read: &impl Read,
    query: &Query,
    key: &[u8],
    stored: Stored<'_>,
    visit: impl FnOnce(VersionRef<'_>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    visit(VersionRef {
        key,
        create: stored.create,
        modified: stored.modified,
        version: stored.version,
        lease: if query.includes_leases() { stored.lease } else { LeaseId::NONE },
        value: &stored.value.load_if(!query.keys_only, read),
    })
}

fn summary(count: u64, more: bool) -> Summary {
    Summary { count: i64::try_from(count).expect("fewer keys than revisions"), more }
}

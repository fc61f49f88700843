//! Executes a range query in steps of bounded effort. Results follow etcd 3.7's `server/etcdserver/txn/range.go`.
//!
//! | Phase | Unsorted query | Sorted query |
//! |---|---|---|
//! | Walk | Sends keys to the sink, up to the limit | Keeps the rows that sort first, up to the limit |
//! | Count | Counts the keys that the walk did not reach | The same |
//! | Emit | | Loads the values of the rows, and sends them |
//!
//! [`Effort`] is the work that a step may still do, counted in keys and KiB. The read pauses when it is spent. A *row*
//! is a key's version that a sort holds in memory. The *revision bounds* are a query's minimum and maximum create and
//! mod revisions.
//!
//! A paused read holds no cursor, so another thread can continue it.
//!
//! A limited read in descending key order needs only the last keys, but a walk can only ascend. The count index divides
//! the keys into *buckets* of at most 1,000. The read walks those from the last to the first, until it has enough.

use std::ops::ControlFlow;

use bytes::Bytes;
use conclave_storage::{
    engine::Read,
    types::{LeaseId, Revision},
};

use super::{
    Effort, Position, count,
    counter::Counter,
    past::MissingHistory,
    query::{KeyRange, Query, Sort, SortTarget, Summary, VersionRef},
    select::{Row, TopN},
    totals::Totals,
    value::Stored,
    walk::{Fields, ReadRevision},
};
use crate::error::Error;

/// Receives the result of a range, and stops the read when it has no more memory.
pub trait Sink {
    /// Takes the next version of the result.
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()>;

    /// Allows a sort to hold `bytes` in all until the read ends.
    fn reserve(&mut self, bytes: usize) -> ControlFlow<()>;
}

/// A sink that calls a function with each version, and does not limit a sort's memory.
pub struct Visitor<F>(pub F);

impl<F: FnMut(VersionRef<'_>) -> ControlFlow<()>> Sink for Visitor<F> {
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()> {
        self.0(version)
    }

    fn reserve(&mut self, _: usize) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

/// How a step of a [`RangeRead`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The effort is spent.
    Paused,
    /// The sink stopped the read. Only an unsorted read may be continued, and repeats the declined version.
    Declined,
    Done(Summary),
}

/// A range query in progress.
#[derive(Clone, Debug)]
pub struct RangeRead {
    query: Query,
    phase: Phase,
    /// The keys to walk next. In the count phase, the keys to count.
    rest: KeyRange,
    /// In a descending read with a limit, the keys below `rest`, which are walked only if `rest` has too few.
    earlier: Option<KeyRange>,
    /// Keys that were walked, within the revision bounds or not. The key at which the limit stops a walk is excluded:
    /// it stays in `rest`, so adding the count of `rest` counts each key once.
    walked: u64,
    /// Keys seen so far that are within the revision bounds. It may exceed the limit, which sets `more` in the summary.
    /// An unsorted walk stops at the first such key, so this is not the total for the range.
    matched: usize,
    /// For a page of a paginated list, the query's range narrowed to start at the first key found.
    ///
    /// Every page reports how many keys remain, so each page caches that count for the next. If a page ends at `c` and
    /// the next key is `f`, the count is cached for the range from `f`. The client may ask for the next page from
    /// `c\0`, or from any other key up to `f`, so only the first key found leads to the cached count.
    from_first_key: Option<KeyRange>,
    /// The rows of a sorted result so far.
    sorted_rows: TopN,
}

#[derive(Clone, Debug)]
enum Phase {
    Start,
    Walk,
    Count(Counter),
    /// `keys` is the number of keys in the whole range.
    Emit {
        keys: u64,
    },
}

/// The store as one step sees it.
struct Source<'r, R> {
    read: &'r R,
    at: Position,
    revision: ReadRevision,
}

/// Why a walk ended before the end of its range.
enum Interruption {
    EffortSpent,
    SinkDeclined,
    LimitReached,
}

/// `None` if the read goes on with its next phase.
type PhaseResult = Result<Option<Progress>, MissingHistory>;

impl RangeRead {
    #[must_use]
    pub fn new(query: Query) -> Self {
        Self {
            rest: query.range.clone(),
            query,
            phase: Phase::Start,
            earlier: None,
            walked: 0,
            matched: 0,
            from_first_key: None,
            sorted_rows: TopN::default(),
        }
    }

    #[must_use]
    pub fn query(&self) -> &Query {
        &self.query
    }

    /// The memory that a sort holds.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.sorted_rows.bytes()
    }

    /// Fixes the query at `revision`, which the steps so far must have read, so that later steps may use newer views.
    pub fn pin(&mut self, revision: Revision) {
        self.query.revision = revision;
    }

    /// Continues the read. Unless the query names a revision, all steps must use the same view.
    ///
    /// A concurrent compaction may drop history, so run each step through [`super::read_unless_compacted`].
    pub fn step(
        &mut self,
        read: &impl Read,
        at: Position,
        sink: &mut impl Sink,
        effort: &mut Effort,
    ) -> Result<Progress, Error> {
        let source = Source { read, at, revision: ReadRevision::of(at, self.query.revision)? };
        loop {
            let progress = match &mut self.phase {
                Phase::Start => {
                    self.start(&source);
                    None
                }
                Phase::Walk => match self.query.sort {
                    Some(sort) => self.walk_sorted(&source, sort, sink, effort)?,
                    None => self.walk_unsorted(&source, sink, effort)?,
                },
                Phase::Count(counter) => {
                    let Some(unwalked) = counter.step(read, at, source.revision, effort)? else {
                        return Ok(Progress::Paused);
                    };
                    let keys = self.walked + unwalked;
                    self.count_cache(&source).insert(self.counted_range(), keys);
                    self.finish_count(&source, keys);
                    None
                }
                &mut Phase::Emit { keys } => Some(self.emit(&source, keys, sink, effort)?),
            };
            if let Some(progress) = progress {
                return Ok(progress);
            }
        }
    }

    fn start(&mut self, source: &Source<'_, impl Read>) {
        if self.query.count_only {
            return self.start_count(source);
        }

        self.phase = Phase::Walk;
        let is_reversed = self.query.sort.is_some_and(|sort| sort.target == SortTarget::Key && sort.descending);
        if is_reversed && self.query.limit > 0 {
            (self.earlier, self.rest) = count::split_last_bucket(source.read, &self.query.range);
        }
    }

    /// Whether the query looks like one page of a paginated list, so that the client will probably ask for the next
    /// page. A client that paginates sets a limit, and names a revision to keep its pages consistent.
    fn is_page(&self) -> bool {
        self.query.revision.0 > 0 && self.query.limit > 0 && self.query.sort.is_none() && !self.query.count_only
    }

    fn exceeds_limit(&self) -> bool {
        self.query.limit > 0 && self.matched > self.query.limit
    }

    /// Sends the keys within the revision bounds to the sink, up to the limit.
    fn walk_unsorted(
        &mut self,
        source: &Source<'_, impl Read>,
        sink: &mut impl Sink,
        effort: &mut Effort,
    ) -> PhaseResult {
        let is_page = self.is_page();
        let query = &self.query;
        let mut interruption = Interruption::EffortSpent;
        let next = source.revision.walk_part(source.read, &self.rest, query.fields(), effort, &mut |key, stored| {
            // Test `walked`, not whether `from_first_key` is unset: `pin` can turn a read into a page halfway through,
            // and the key at that point is not the first.
            if is_page && self.walked == 0 {
                self.from_first_key = Some(query.range.at_or_above(Bytes::copy_from_slice(key)));
            }
            if query.admits(stored.create, stored.modified) {
                if query.limit > 0 && self.matched == query.limit {
                    // One match beyond the limit sets `more` in the summary.
                    self.matched += 1;
                    interruption = Interruption::LimitReached;
                    return ControlFlow::Break(());
                }
                if send(source.read, query, key, stored, sink).is_break() {
                    interruption = Interruption::SinkDeclined;
                    return ControlFlow::Break(());
                }
                self.matched += 1;
            }
            self.walked += 1;
            ControlFlow::Continue(())
        })?;
        Ok(self.after_walk(source, next, interruption))
    }

    /// Offers the keys within the revision bounds to the sort.
    fn walk_sorted(
        &mut self,
        source: &Source<'_, impl Read>,
        sort: Sort,
        sink: &mut impl Sink,
        effort: &mut Effort,
    ) -> PhaseResult {
        let query = &self.query;
        // If a request has a sort target but no sort order (`after_limit`), and no revision bounds, etcd takes one key
        // more than the limit and sorts only those.
        let stops_early = sort.after_limit && !query.is_filtered() && query.limit > 0;
        let fields = query.fields_for_sorting(sort);

        let mut interruption = Interruption::EffortSpent;
        let next = source.revision.walk_part(source.read, &self.rest, fields, effort, &mut |key, stored| {
            if stops_early && self.matched > query.limit {
                interruption = Interruption::LimitReached;
                return ControlFlow::Break(());
            }
            self.walked += 1;
            if !query.admits(stored.create, stored.modified) {
                return ControlFlow::Continue(());
            }

            // Copy the value into the row if the walk was asked for values, or if the record holds it anyway. An empty
            // value does not count as held, because a walk that needs no values may leave them empty.
            let is_inline = !stored.value.is_large() && !stored.value.encoded().is_empty();
            let has_value = query.reads_values() && (fields == Fields::All || is_inline);
            // With `Fields::Creation` the walk may yield a later version. `emit_row` reads an incomplete row again.
            let is_later_version = matches!(source.revision, ReadRevision::Past(past) if stored.modified > past);
            let is_complete = (has_value || query.keys_only) && !is_later_version;
            let value = stored.value.load_if(has_value, source.read);
            self.sorted_rows.offer(project(query, key, stored, &value), is_complete, sort, query.limit);
            self.matched += 1;

            let flow = sink.reserve(self.sorted_rows.bytes());
            if flow.is_break() {
                interruption = Interruption::SinkDeclined;
            }
            flow
        })?;
        Ok(self.after_walk(source, next, interruption))
    }

    /// Chooses what follows a walk. Returns `None` if the step goes on.
    ///
    /// If the walk stopped early, `next` is the key at which it stopped, and `interruption` says why. Otherwise it has
    /// finished `rest`, and only a descending read can have keys left, in `earlier`.
    fn after_walk(
        &mut self,
        source: &Source<'_, impl Read>,
        next: Option<Bytes>,
        interruption: Interruption,
    ) -> Option<Progress> {
        if let Some(next) = next {
            self.rest = self.rest.at_or_above(next);
            match interruption {
                Interruption::EffortSpent => return Some(Progress::Paused),
                Interruption::SinkDeclined => return Some(Progress::Declined),
                Interruption::LimitReached => self.start_count(source),
            }
            return None;
        }

        match self.earlier.take() {
            None => self.phase = Phase::Emit { keys: self.walked },
            // The descending read has enough rows, so the earlier keys only need counting.
            Some(earlier) if self.exceeds_limit() => {
                self.rest = earlier;
                self.start_count(source);
            }
            // It needs more rows, so it walks the previous bucket next.
            Some(earlier) => (self.earlier, self.rest) = count::split_last_bucket(source.read, &earlier),
        }
        None
    }

    fn count_cache<'r, R: Read>(&self, source: &Source<'r, R>) -> Totals<'r> {
        Totals::new(source.read, source.at, self.query.revision)
    }

    /// The range under which this read's count is cached.
    fn counted_range(&self) -> &KeyRange {
        self.from_first_key.as_ref().unwrap_or(&self.query.range)
    }

    fn start_count(&mut self, source: &Source<'_, impl Read>) {
        match self.count_cache(source).get(self.counted_range()) {
            Some(keys) => self.finish_count(source, keys),
            None => self.phase = Phase::Count(Counter::new(self.rest.clone())),
        }
    }

    fn finish_count(&mut self, source: &Source<'_, impl Read>, keys: u64) {
        if self.is_page() {
            // `rest` starts at the next page's first key, so that page finds its count in the cache.
            //
            // If a compaction drops history during the read, `keys` can be wrong, even below `walked`. Caching a wrong
            // count is harmless, because every later read of that revision fails with `Compacted`.
            self.count_cache(source).insert(&self.rest, keys.saturating_sub(self.walked));
        }
        self.phase = Phase::Emit { keys };
    }

    /// Sends the sorted rows, of which an unsorted read has none, and ends the read. `keys` counts the whole range.
    fn emit(
        &mut self,
        source: &Source<'_, impl Read>,
        keys: u64,
        sink: &mut impl Sink,
        effort: &mut Effort,
    ) -> Result<Progress, MissingHistory> {
        while !effort.is_spent()
            && let Some(row) = self.sorted_rows.pop_first()
        {
            if self.emit_row(source, &row, sink, effort)?.is_break() {
                return Ok(Progress::Declined);
            }
        }
        if !self.sorted_rows.is_empty() {
            return Ok(Progress::Paused);
        }

        let count = i64::try_from(keys).expect("fewer keys than revisions");
        Ok(Progress::Done(Summary { count, more: self.exceeds_limit() }))
    }

    /// Sends a row, after reading it again if it is incomplete. `effort` must not be spent yet: the walk could then
    /// stop before the key, which would look as if the sink had declined it.
    fn emit_row(
        &self,
        source: &Source<'_, impl Read>,
        row: &Row,
        sink: &mut impl Sink,
        effort: &mut Effort,
    ) -> Result<ControlFlow<()>, MissingHistory> {
        let version = row.version();
        if row.is_complete {
            effort.spend(Effort::of_record(version.key.len() + version.value.len()));
            return Ok(sink.push(if self.query.keys_only { VersionRef { value: &[], ..version } } else { version }));
        }

        let key = KeyRange::One(Bytes::copy_from_slice(version.key));
        let declined =
            source.revision.walk_part(source.read, &key, self.query.fields(), effort, &mut |key, stored| {
                send(source.read, &self.query, key, stored, sink)
            })?;
        effort.spend(Effort::LOOKUP_UNITS);
        Ok(if declined.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }
}

/// Sends the fields of a version that `query` asks for.
pub(super) fn send(
    read: &impl Read,
    query: &Query,
    key: &[u8],
    stored: Stored<'_>,
    sink: &mut impl Sink,
) -> ControlFlow<()> {
    sink.push(project(query, key, stored, &stored.value.load_if(!query.keys_only, read)))
}

fn project<'a>(query: &Query, key: &'a [u8], stored: Stored<'_>, value: &'a [u8]) -> VersionRef<'a> {
    let lease = if query.includes_leases() { stored.lease } else { LeaseId::NONE };
    VersionRef { key, create: stored.create, modified: stored.modified, version: stored.version, lease, value }
}

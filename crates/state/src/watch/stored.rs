//! A watch response that refers to its events in the change log instead of holding them.
//!
//! The *hub*, which distributes changes to watchers, uses such a response for revisions that are too large for memory,
//! and for large responses while the memory budget is short. The stream's task reads the events chunk by chunk, as fast
//! as its client takes them.
//!
//! A gRPC message begins with its length, so the hub measures each event as it records its position
//! ([`StoredEvents::push`]). [`StoredEvents::read`] must later produce exactly that many bytes, and fails if a compaction
//! has made that impossible. A position is a revision and a [`Sub`], the index of a change within its revision.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use conclave_storage::types::{Revision, Sub};

use super::{encode, groups::WatchOptions};
use crate::{
    error::Error,
    memory::{Budget, Charge, Pool},
    mvcc::{self, Change, KeyRange, Needs, Published, ReadView},
};

/// An event at most this many changes after a span extends it, because skipping them is cheaper than a new seek.
const MAX_GAP: u32 = 4;

/// Changes `first..=last` of one revision. Both ends are events of the response; changes in between may not be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    revision: Revision,
    first: Sub,
    last: Sub,
}

/// The position and encoded length of one response's events.
#[derive(Debug)]
pub struct StoredEvents {
    options: WatchOptions,
    spans: Vec<Span>,
    /// The number of events.
    count: usize,
    /// The encoded length of all events.
    bytes: usize,
    max_fragment_bytes: usize,
    /// The highest compacted revision at which the log still has all events and their previous values.
    max_compacted: Revision,
    /// The memory of `spans`.
    charge: Charge,
}

impl PartialEq for StoredEvents {
    fn eq(&self, other: &Self) -> bool {
        (&self.options, &self.spans) == (&other.options, &other.spans)
    }
}

impl Eq for StoredEvents {}

/// How far a reader of [`StoredEvents`] has come.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventCursor {
    /// The index of the span that is read next.
    span: usize,
    /// The next change of that span, or `None` at its start.
    sub: Option<Sub>,
    /// The encoded length of the events so far.
    bytes: usize,
}

impl StoredEvents {
    /// The watched ranges, in which all the events lie.
    #[must_use]
    pub fn ranges(&self) -> &[KeyRange] {
        &self.options.ranges
    }

    pub(super) fn new(options: WatchOptions, max_fragment_bytes: usize, memory: &Budget) -> Self {
        let max_compacted = Revision(i64::MAX);
        let charge = memory.empty(Pool::Watches);
        Self { options, spans: Vec::new(), count: 0, bytes: 0, max_fragment_bytes, max_compacted, charge }
    }

    /// Adds the next event. Events must be added in log order.
    pub(super) fn push(&mut self, change: &Change) {
        let revision = Revision(change.kv.mod_revision);
        // A compaction at a revision keeps its changes, but drops the values that they replaced.
        let needs_prev = self.options.shape.prev_kv && change.prev.is_some();
        let max_compacted = if needs_prev { Revision(revision.0 - 1) } else { revision };
        self.max_compacted = self.max_compacted.min(max_compacted);

        self.count += 1;
        self.bytes += encode::field_len(change, self.options.shape);

        self.record_position(revision, change.sub);
    }

    /// Extends the last span to an event, or starts a new span with it.
    fn record_position(&mut self, revision: Revision, sub: Sub) {
        // The vector doubles when it grows.
        let bytes_with_new_span = (self.spans.len() + 1).next_power_of_two() * size_of::<Span>();
        if let Some(span) = self.spans.last_mut()
            && span.revision == revision
        {
            if sub.0 - span.last.0 <= MAX_GAP {
                span.last = sub;
                return;
            }
            if self.charge.grow_to(bytes_with_new_span).is_err() {
                // Without memory for another span the last one grows, and the reader skips more.
                span.last = sub;
                return;
            }
        }

        // A span cannot cross revisions, so the first one of a revision is charged even if it exceeds the budget.
        self.charge.set(bytes_with_new_span);
        self.spans.push(Span { revision, first: sub, last: sub });
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// The encoded length of all events.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether each chunk is sent as a fragment of its own. Otherwise all chunks form one message.
    #[must_use]
    pub fn is_fragmented(&self) -> bool {
        self.options.shape.fragment && self.bytes + encode::MAX_ENVELOPE_BYTES >= self.max_fragment_bytes
    }

    /// Encodes at least one event, and more up to `max_bytes`. Returns the cursor of the next chunk if there is one.
    ///
    /// # Errors
    /// `Compacted` if the events are no longer in the log as they were measured.
    pub fn read(
        &self,
        published: &Published,
        mut cursor: EventCursor,
        max_bytes: usize,
    ) -> Result<(Bytes, Option<EventCursor>), Error> {
        let view = published.load_full();
        let mut out = BytesMut::with_capacity(max_bytes.min(self.bytes - cursor.bytes) + encode::MORE_FRAGMENTS.len());
        while let Some(&span) = self.spans.get(cursor.span) {
            let unread = Span { first: cursor.sub.unwrap_or(span.first), ..span };
            cursor.sub = self.encode_span(&view, unread, max_bytes, &mut out)?;
            let is_chunk_full = cursor.sub.is_some();
            if is_chunk_full {
                break;
            }
            cursor.span += 1;
        }
        cursor.bytes += out.len();

        let has_more = cursor.span < self.spans.len();
        let matches_measured_length = if has_more { cursor.bytes < self.bytes } else { cursor.bytes == self.bytes };
        // A view does not protect history, so ask the latest view whether a compaction has overtaken the read.
        let is_compacted = published.load().position.compacted > self.max_compacted;
        if is_compacted || !matches_measured_length {
            return Err(Error::Compacted);
        }

        if has_more && self.is_fragmented() {
            out.extend_from_slice(&encode::MORE_FRAGMENTS);
        }
        Ok((out.freeze(), has_more.then_some(cursor)))
    }

    /// Appends the events of `span` to `out`. Returns the first one that did not fit `max_bytes`, or `None` if all did.
    fn encode_span(
        &self,
        view: &ReadView,
        span: Span,
        max_bytes: usize,
        out: &mut BytesMut,
    ) -> Result<Option<Sub>, Error> {
        let shape = self.options.shape;
        // `interest` only decides which large values are loaded. The changes of other keys are still visited.
        let interest = |key: &[u8]| if self.options.covers(key) { self.options.needs() } else { Needs::Nothing };
        let stopped_at = mvcc::changes_of(view, span.revision, span.first, &interest, &mut |change| {
            if change.sub > span.last {
                return ControlFlow::Break(());
            }
            let is_event = self.options.wants(change.kind) && self.options.covers(&change.kv.key);
            if is_event {
                let length = encode::field_len(&change, shape);
                if !out.is_empty() && out.len() + length > max_bytes {
                    return ControlFlow::Break(());
                }
                out.reserve(length + encode::MORE_FRAGMENTS.len());
                encode::write_field(&change, shape, out);
            }
            ControlFlow::Continue(())
        })?;

        // A stop after the span's last change means that the span is complete.
        Ok(stopped_at.filter(|sub| *sub <= span.last))
    }
}

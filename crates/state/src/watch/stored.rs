//! A watch response that refers to its events in the change log instead of holding them.
//!
//! The hub uses it for revisions that are too large for memory, and for large responses while the budget is short. The stream's task
//! reads the events chunk by chunk, as fast as its client takes them.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use conclave_storage::types::{Revision, Sub};

use super::{encode, groups::WatchOptions};
use crate::{
    error::Error,
    memory::{Budget, Charge, Pool},
    mvcc::{self, Change, Needs, Published},
};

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
    count: usize,
    bytes: usize,
    max_fragment_bytes: usize,
    /// A compaction above this revision removes an event or its previous value.
    max_compacted: Revision,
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
    pub(super) fn new(options: WatchOptions, max_fragment_bytes: usize, memory: &Budget) -> Self {
        let max_compacted = Revision(i64::MAX);
        let charge = memory.empty(Pool::Watches);
        Self { options, spans: Vec::new(), count: 0, bytes: 0, max_fragment_bytes, max_compacted, charge }
    }

    /// Adds the next event.
    pub(super) fn push(&mut self, change: &Change) {
        /// Skipping so many changes is cheaper than a new seek.
        const MAX_GAP: u32 = 4;
        let revision = Revision(change.kv.mod_revision);
        let needs_prev = self.options.shape.prev_kv && change.prev.is_some();
        self.max_compacted = self.max_compacted.min(Revision(revision.0 - i64::from(needs_prev)));
        self.count += 1;
        self.bytes += encode::field_len(change, self.options.shape);

        let grown_bytes = (self.spans.len() + 1).next_power_of_two() * size_of::<Span>();
        // Without memory for another span the last one grows, and the reader skips more.
        if let Some(span) = self.spans.last_mut().filter(|span| span.revision == revision)
            && (change.sub.0 - span.last.0 <= MAX_GAP || self.charge.grow_to(grown_bytes).is_err())
        {
            span.last = change.sub;
        } else {
            self.charge.set(grown_bytes);
            self.spans.push(Span { revision, first: change.sub, last: change.sub });
        }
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
        let shape = self.options.shape;
        let interest = |key: &[u8]| if self.options.covers(key) { self.options.needs() } else { Needs::Nothing };

        let mut out = BytesMut::with_capacity(max_bytes.min(self.bytes - cursor.bytes) + encode::MORE_FRAGMENTS.len());
        while let Some(span) = self.spans.get(cursor.span) {
            let next =
                mvcc::changes_of(&view, span.revision, cursor.sub.unwrap_or(span.first), &interest, &mut |change| {
                    if change.sub > span.last {
                        return ControlFlow::Break(());
                    }
                    if self.options.wants(change.kind) && self.options.covers(&change.kv.key) {
                        let length = encode::field_len(&change, shape);
                        if !out.is_empty() && out.len() + length > max_bytes {
                            return ControlFlow::Break(());
                        }
                        out.reserve(length + encode::MORE_FRAGMENTS.len());
                        encode::write_field(&change, shape, &mut out);
                    }
                    ControlFlow::Continue(())
                })?;
            cursor.sub = next.filter(|sub| *sub <= span.last);
            if cursor.sub.is_some() {
                break;
            }
            cursor.span += 1;
        }

        cursor.bytes += out.len();
        let more = cursor.span < self.spans.len();
        let as_measured = if more { cursor.bytes < self.bytes } else { cursor.bytes == self.bytes };
        if published.load().position.compacted > self.max_compacted || !as_measured {
            return Err(Error::Compacted);
        }
        if more && self.is_fragmented() {
            out.extend_from_slice(&encode::MORE_FRAGMENTS);
        }
        Ok((out.freeze(), more.then_some(cursor)))
    }
}

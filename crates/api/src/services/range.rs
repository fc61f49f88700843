//! Serves `Range`. A response is built in memory if it fits the memory budget. Otherwise it is streamed from the store
//! if the query allows that ([`can_stream`]). Any other query waits for memory to become free.
//!
//! A read starts on the connection's thread, with a bounded effort. If that is not enough, it continues on the reader pool in
//! *slices* of a few milliseconds, between which other reads get a turn.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    memory::{Budget, Pool},
    mvcc::{self, Effort, KeyRange, Progress, Published, Query, RangeRead, ReadView, Summary},
    state::{self, Request},
};
use conclave_wire::etcdserverpb as pb;
use prost::Message;

use super::{
    inline_reads::ReadCost,
    range_cursor::{Next, RangeCursor, ViewGuard},
    range_encoder::{self, RangeReply},
    slices::{self, SLICE, Slice},
};
use crate::{
    Api,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        status::Status,
        streams::Outgoing,
    },
    policy::{authz::Consistency, budget::BuildError},
};

/// A response that can be streamed is buffered only up to this fraction of the largest reply that the memory budget
/// allows. That leaves most of the budget to the responses that cannot be streamed.
const STREAMABLE_BUDGET_DIVISOR: usize = 8;

/// The response to a unary call.
pub(crate) enum Reply {
    Complete(Encoded),
    /// One message that is read from the store while it is sent.
    Large(Box<LargeRange>),
}

impl From<Bytes> for Reply {
    fn from(message: Bytes) -> Self {
        Self::Complete(message.into())
    }
}

pub(crate) async fn range(api: &Api, message: Bytes, metadata: Metadata) -> Result<Reply, Status> {
    let request: pb::RangeRequest = codec::decode(message)?;
    state::check_range(&request)?;
    let member = api.handle.status();
    if !member.serves_clients() && !request.serializable {
        return Err(Error::NotSupportedForLearner.into());
    }

    let requested = Request::Range { key: &request.key, range_end: &request.range_end };
    let view = api.permit_read(&metadata, Consistency::serializable_if(request.serializable), &requested).await?;
    let query = state::query(&request)?;
    let header = api.header(view.position.revision, member.term);

    // Try the read on this thread first. `inline_reads` chooses how much effort it may spend here.
    let attempt = api.inline_reads.attempt(ReadCost::of(&query, &view), &view, |view, effort| {
        BufferedRange::new(&api.memory, &query, &header).step(api.handle.published(), view, effort)
    });
    let started = match attempt {
        Some(Ok(Slice::Done(reply))) => return Ok(Reply::Complete(reply)),
        Some(Err(BuildError::Failed(status))) => return Err(status),
        Some(Ok(Slice::Paused { state, .. })) => Some(state),
        // Memory is short, or the scan gave up in a long run of deleted keys. The pool starts from the beginning.
        Some(Err(BuildError::Memory(_))) | None => None,
    };
    Box::pin(read_on_pool(api, view, query, header, started)).await
}

/// Returns whether the query is for a range of keys, with neither a sort order nor bounds on their revisions.
fn can_stream(query: &Query) -> bool {
    query.is_plain() && !matches!(query.range, KeyRange::One(_))
}

/// Runs a read on the reader pool, continuing from `started` if there is one. Falls back to a [`LargeRange`] if the
/// response does not fit in memory and can be streamed.
async fn read_on_pool(
    api: &Api,
    view: Arc<ReadView>,
    query: Query,
    header: pb::ResponseHeader,
    started: Option<Box<BufferedRange>>,
) -> Result<Reply, Status> {
    let buffered = {
        let published = api.handle.published().clone();
        let view = Arc::clone(&view);
        let query = query.clone();
        slices::run(api, started, move |memory, paused| {
            let range = paused.map_or_else(|| BufferedRange::new(memory, &query, &header), |range| *range);
            let mut effort = SLICE;
            match range.step(&published, &view, &mut effort) {
                Ok(Slice::Paused { state, held_bytes }) => Ok(Slice::Paused { state, held_bytes }),
                Ok(Slice::Done(reply)) => Ok(Slice::Done(Some(reply))),
                // `None` gives up buffering, and the range is streamed below.
                Err(BuildError::Memory(_)) if can_stream(&query) => Ok(Slice::Done(None)),
                Err(error) => Err(error),
            }
        })
    };
    Ok(match buffered.await? {
        Some(reply) => Reply::Complete(reply),
        None => Reply::Large(Box::new(LargeRange::measure(api, view, query, header).await?)),
    })
}

/// A response that is being built in memory.
struct BufferedRange {
    read: RangeRead,
    reply: RangeReply,
}

impl BufferedRange {
    fn new(memory: &Budget, query: &Query, header: &pb::ResponseHeader) -> Self {
        let max_bytes =
            if can_stream(query) { memory.largest(Pool::Replies) / STREAMABLE_BUDGET_DIVISOR } else { usize::MAX };
        let mut reply = RangeReply::new(memory, max_bytes);
        reply.write_header(header);
        Self { read: RangeRead::new(query.clone()), reply }
    }

    /// Reads keys into the response until it is complete, or pauses when `effort` is spent.
    fn step(
        mut self,
        published: &Published,
        view: &ReadView,
        effort: &mut Effort,
    ) -> Result<Slice<Box<Self>, Encoded>, BuildError> {
        let progress = mvcc::read_unless_compacted(published, view, self.read.query().revision, |view| {
            self.read.step(&view.view, view.position, &mut self.reply, effort)
        })?;
        match progress {
            Progress::Paused => {
                Ok(Slice::Paused { held_bytes: self.read.held_bytes() + self.reply.len(), state: Box::new(self) })
            }
            // The reply could not grow.
            Progress::Declined => Err(self.reply.exhausted().into()),
            Progress::Done(summary) => {
                self.reply.write_summary(summary);
                Ok(Slice::Done(self.reply.finish()?))
            }
        }
    }
}

/// A response that is read twice: once for the length that gRPC sends first, and then in chunks as the client takes them.
pub(crate) struct LargeRange {
    /// The length of the whole encoded response.
    length: usize,
    encoded_header: Bytes,
    cursor: RangeCursor,
    /// Keeps the cursor's view of the store open, for a limited time.
    _view: ViewGuard,
}

impl LargeRange {
    /// The first pass: adds up the encoded lengths, one slice at a time.
    async fn measure(api: &Api, view: Arc<ReadView>, query: Query, header: pb::ResponseHeader) -> Result<Self, Status> {
        let (start, guard) = RangeCursor::new(&api.handle, view, query);
        let mut cursor = start.clone();
        let mut length = 0;
        let Summary { count, more } = loop {
            // Measuring may occupy only one thread of the reader pool at a time. It builds no response.
            let _permit = api.measuring.acquire().await;
            let needed_bytes = 0;
            let slice = api.build_on_reader_pool(needed_bytes, move |_| {
                let mut bytes = 0;
                let next = cursor.advance(|version| {
                    bytes += range_encoder::field_len(version);
                    ControlFlow::Continue(())
                })?;
                Ok((bytes, next))
            });
            let (bytes, next) = slice.await?;
            length += bytes;
            codec::check_length(length)?;
            match next {
                Next::More(next) => cursor = *next,
                Next::Done(summary) => break summary,
            }
        };

        length += pb::RangeResponse { header: Some(header), kvs: Vec::new(), more, count }.encoded_len();
        codec::check_length(length)?;
        let encoded_header = codec::encode(&pb::RangeResponse { header: Some(header), ..Default::default() });
        Ok(Self { length, encoded_header, cursor: start, _view: guard })
    }

    /// The second pass: reads the same view again, and sends each chunk before it builds the next.
    pub(crate) async fn send(&self, api: &Api, out: &Outgoing) -> Result<(), Status> {
        let mut cursor = self.cursor.clone();
        let mut unsent_header = Some(self.encoded_header.clone());
        let max_bytes = api.chunk_bytes();
        loop {
            let backlog = out.backlog.clone();
            let chunk = api.build_on_reader_pool(max_bytes, move |memory| {
                let mut chunk = RangeReply::new(memory, max_bytes);
                let next = cursor.fill(&mut chunk, /* max_keys */ usize::MAX)?;
                if let Next::Done(summary) = next {
                    chunk.write_summary(summary);
                }
                // Until the client reads the chunk, its memory counts towards the connection's backlog.
                Ok((chunk.finish_part().counted_in_backlog(&backlog), next))
            });
            let (chunk, next) = chunk.await?;

            // Send the length and header only once the first chunk is built, so its failure leaves no partial message.
            if let Some(encoded_header) = unsent_header.take() {
                out.start(self.length, encoded_header).await;
            }
            if chunk.len() > 0 {
                out.send_chunks(chunk).await;
            }
            let Next::More(next) = next else { return Ok(()) };
            cursor = *next;
            out.flush().await;
        }
    }
}

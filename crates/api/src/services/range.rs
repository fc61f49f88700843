//! Range. A response is built in memory if it fits the budget. Otherwise an unsorted range is streamed, and any other waits.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    memory::Pool,
    mvcc::{self, KeyRange, Published, Query, ReadView, Summary},
    state::{self, Request},
};
use conclave_wire::etcdserverpb as pb;
use prost::Message;

use super::{
    range_cursor::{Next, RangeCursor, ViewGuard},
    range_encoder::{self, RangeReply},
};
use crate::{
    Api,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        status::Status,
        streams::Outgoing,
    },
    policy::budget::BuildError,
};

/// A longer response would delay the runtime's other calls, however few keys it has.
const INLINE_BYTES: usize = 8 << 20;

/// The most that one job measures before other reads get the thread.
const MEASURE_BYTES: usize = 4 << 20;

/// Lists of up to this many keys are read on the runtime. At 0.2-0.3 µs per key, that costs less than two thread
/// hand-offs. It is also twice kube-apiserver's page size.
const INLINE_LIMIT: usize = 1000;

/// A list without a small limit is first tried on the runtime within these bounds, since most prefixes are small.
const TRIAL_KEYS: usize = 64;
const TRIAL_BYTES: usize = 256 << 10;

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
    let status = api.handle.status();
    if !status.serves_clients() && !request.serializable {
        return Err(Error::NotSupportedForLearner.into());
    }
    let requested = Request::Range { key: &request.key, range_end: &request.range_end };
    let view = api.reading(&metadata, request.serializable, &requested).await?;
    let query = state::query(&request)?;
    let header = api.header(view.position.revision, status.term);
    let inline = |view: &ReadView| {
        let reply = RangeReply::new(&api.memory, INLINE_BYTES.min(max_buffered_bytes(api)));
        read(api.handle.published(), view, &query, &header, reply).map(|(reply, _)| reply)
    };
    let attempt = match ReadCost::of(&query, &view) {
        ReadCost::Long => read_if_short(api, &view, &query, &header).map(Ok),
        cost => cost.at_once(&view, inline),
    };
    match attempt {
        Some(Ok(reply)) => Ok(Reply::Complete(reply)),
        Some(Err(BuildError::Failed(status))) => Err(status),
        Some(Err(BuildError::Memory(_))) | None => Box::pin(read_long(api, view, query, header)).await,
    }
}

/// Returns the response to a list that could be long, if it turns out to be short.
fn read_if_short(api: &Api, view: &ReadView, query: &Query, header: &pb::ResponseHeader) -> Option<Encoded> {
    // Unless the limit alone made the read long, the trial is long too and does not run.
    let trial = Query { limit: TRIAL_KEYS, ..query.clone() };
    let attempt = ReadCost::of(&trial, view).at_once(view, |view| {
        let reply = RangeReply::new(&api.memory, TRIAL_BYTES.min(max_buffered_bytes(api)));
        read(api.handle.published(), view, &trial, header, reply)
    });
    let (reply, summary) = attempt?.ok()?;
    (!summary.more).then_some(reply)
}

/// A response that can be streamed takes no more of the budget than this.
fn max_buffered_bytes(api: &Api) -> usize {
    api.memory.largest(Pool::Replies) / 8
}

async fn read_long(api: &Api, view: Arc<ReadView>, query: Query, header: pb::ResponseHeader) -> Result<Reply, Status> {
    let can_stream = query.is_plain() && !matches!(query.range, KeyRange::One(_));
    let max_bytes = if can_stream { max_buffered_bytes(api) } else { usize::MAX };
    let whole = {
        let (published, view, query) = (api.handle.published().clone(), Arc::clone(&view), query.clone());
        api.build(0, move |memory| match read(&published, &view, &query, &header, RangeReply::new(memory, max_bytes)) {
            Err(BuildError::Memory(_)) if can_stream => Ok(None),
            outcome => outcome.map(|(reply, _)| Some(reply)),
        })
    };
    Ok(match whole.await? {
        Some(reply) => Reply::Complete(reply),
        None => Reply::Large(Box::new(LargeRange::measure(api, view, query, header).await?)),
    })
}

/// A response that is read twice: once for the length that gRPC sends first, and then in chunks as the client takes them.
pub(crate) struct LargeRange {
    length: usize,
    /// The encoded response header.
    head: Bytes,
    cursor: RangeCursor,
    _view: ViewGuard,
}

impl LargeRange {
    async fn measure(api: &Api, view: Arc<ReadView>, query: Query, header: pb::ResponseHeader) -> Result<Self, Status> {
        let (start, guard) = RangeCursor::new(api.handle.published(), view, query);
        let (mut cursor, mut length) = (start.clone(), 0);
        let Summary { count, more } = loop {
            let _acquisition = api.measuring.acquire().await;
            let slice = api.build(0, move |_| {
                let mut bytes = 0;
                let next = cursor.advance(|version| {
                    if bytes >= MEASURE_BYTES {
                        return ControlFlow::Break(());
                    }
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
        let head = codec::encode(&pb::RangeResponse { header: Some(header), ..Default::default() });
        Ok(Self { length, head, cursor: start, _view: guard })
    }

    pub(crate) async fn send(&self, api: &Api, out: &Outgoing) -> Result<(), Status> {
        let (mut cursor, mut head, max_bytes) = (self.cursor.clone(), Some(self.head.clone()), api.chunk_bytes());
        loop {
            let backlog = out.backlog.clone();
            let chunk = api.build(max_bytes, move |memory| {
                let mut chunk = RangeReply::new(memory, max_bytes);
                let next = cursor.fill(&mut chunk, usize::MAX)?;
                if let Next::Done(summary) = next {
                    chunk.summary(summary);
                }
                Ok((chunk.finish_part().pending_in(&backlog), next))
            });
            let (chunk, next) = chunk.await?;
            // Only now, so that a failure of the first chunk does not leave half a message.
            if let Some(head) = head.take() {
                out.start(self.length, head).await;
            }
            out.send_chunks(chunk).await;
            let Next::More(next) = next else { return Ok(()) };
            cursor = *next;
            out.flush().await;
        }
    }
}

/// The cost of a read, relative to handing it to a thread.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadCost {
    /// No more than the hand-off.
    Lookup,
    /// No more than the hand-off, unless the range has many recently deleted keys: skipping 100,000 takes 20 ms.
    Scan,
    Long,
}

impl ReadCost {
    pub(crate) fn of(query: &Query, view: &ReadView) -> Self {
        let current = query.revision.0 == 0 || query.revision == view.position.revision;
        let few = query.count_only || (1..=INLINE_LIMIT).contains(&query.limit);
        match &query.range {
            KeyRange::One(_) => Self::Lookup,
            // The count index covers only the current revision. A past read visits every key.
            _ if current && query.is_plain() && few => Self::Scan,
            _ => Self::Long,
        }
    }

    /// Reads on the runtime. None: it is long, or has turned out to be, and is left to a reader thread.
    pub(crate) fn at_once<T>(self, view: &ReadView, read: impl FnOnce(&ReadView) -> T) -> Option<T> {
        match self {
            Self::Lookup => Some(read(view)),
            Self::Scan => view.view.with_bounded_scans(|bounded| read(&ReadView { view: bounded, ..*view })),
            Self::Long => None,
        }
    }
}

fn read(
    published: &Published,
    view: &ReadView,
    query: &Query,
    header: &pb::ResponseHeader,
    mut reply: RangeReply<'_>,
) -> Result<(Encoded, Summary), BuildError> {
    reply.header(header);
    let read = |view: &ReadView| mvcc::range_into(&view.view, view.position, query, &mut reply);
    let summary = mvcc::read_past(published, view, query.revision, read)?.ok_or_else(|| reply.exhausted())?;
    reply.summary(summary);
    Ok((reply.finish()?, summary))
}

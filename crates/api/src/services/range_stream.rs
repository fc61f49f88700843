//! RangeStream: a range in chunks, all of them at the revision that was current when it began.

use std::ops::ControlFlow;

use conclave_state::{
    memory::{Budget, Charge, Exhausted, Pool, UNCHARGED_BYTES},
    mvcc::{self, Published, Query, ReadView, Sink, VersionRef},
    state::{self, Request},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    range_cursor::{Next, RangeCursor},
    range_encoder::{self, RangeReply},
};
use crate::{
    Api,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
    policy::budget::BuildError,
};

/// Keys in the first chunk (etcd's `initialStreamChunkLimit`). Every chunk also ends at a byte count.
const FIRST_CHUNK: usize = 10;

pub(crate) async fn range_stream(
    api: &Api,
    mut messages: Requests,
    metadata: &Metadata,
    out: &Outgoing,
) -> Result<(), Status> {
    let request: pb::RangeRequest = codec::decode_streamed(messages.only().await?)?;
    state::check_range_stream(&request)?;
    let requested = Request::Range { key: &request.key, range_end: &request.range_end };
    let view = api.reading(metadata, request.serializable, &requested).await?;
    let header = api.header(view.position.revision, api.handle.status().term);
    let (query, published, max_bytes) = (state::query(&request)?, api.handle.published().clone(), api.chunk_bytes());
    if query.sort.is_some() || query.count_only {
        let backlog = out.backlog.clone();
        let chunks = api.build(0, move |memory| {
            let chunks = Chunks::new(memory, max_bytes).read(&published, &view, &query, &header)?;
            Ok(chunks.into_iter().map(|chunk| chunk.pending_in(&backlog)).collect::<Vec<_>>())
        });
        for chunk in chunks.await? {
            out.send_encoded(chunk).await;
        }
        return Ok(());
    }
    let ((mut cursor, _view), mut max_keys) = (RangeCursor::new(&published, view, query), FIRST_CHUNK);
    loop {
        let backlog = out.backlog.clone();
        let chunk = api.build(max_bytes, move |memory| {
            let mut chunk = RangeReply::new(memory, max_bytes);
            let next = cursor.fill(&mut chunk, max_keys)?;
            if let Next::Done(summary) = next {
                chunk.header(&header);
                chunk.summary(summary);
            }
            Ok((chunk.finish_streamed()?.pending_in(&backlog), next))
        });
        let (chunk, next) = chunk.await?;
        out.send_encoded(chunk).await;
        let Next::More(next) = next else { return Ok(()) };
        (cursor, max_keys) = (*next, usize::MAX);
        out.flush().await;
    }
}

/// Builds all chunks at once, for a request with a sort target. Together they equal the response of Range.
///
/// etcd sorts each chunk by itself and continues after its last key, so beyond the first chunk it repeats keys.
struct Chunks<'m> {
    memory: &'m Budget,
    max_bytes: usize,
    full: Vec<RangeReply<'m>>,
    open: RangeReply<'m>,
    sort: Charge,
    exhausted: Option<Exhausted>,
}

impl<'m> Chunks<'m> {
    fn new(memory: &'m Budget, max_bytes: usize) -> Self {
        let (open, sort) = (RangeReply::new(memory, max_bytes), memory.empty(Pool::Replies));
        Self { memory, max_bytes, full: Vec::new(), open, sort, exhausted: None }
    }

    fn read(
        mut self,
        published: &Published,
        view: &ReadView,
        query: &Query,
        header: &pb::ResponseHeader,
    ) -> Result<Vec<Encoded>, BuildError> {
        let read = |view: &ReadView| mvcc::range_into(&view.view, view.position, query, &mut self);
        let Some(summary) = mvcc::read_past(published, view, query.revision, read)? else {
            // The chunks take about as much as the sort.
            let requested = 2 * self.sort.bytes();
            let permanent = requested > self.memory.largest(Pool::Replies);
            return Err(self.exhausted.unwrap_or(Exhausted { requested, permanent, ..self.open.exhausted() }).into());
        };
        self.open.header(header);
        self.open.summary(summary);
        self.full.into_iter().chain([self.open]).map(|chunk| Ok(chunk.finish_streamed()?)).collect()
    }
}

impl Sink for Chunks<'_> {
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()> {
        if self.open.keys() > 0 && self.open.len() + range_encoder::field_len(version) > self.max_bytes {
            self.full.push(std::mem::replace(&mut self.open, RangeReply::new(self.memory, self.max_bytes)));
        }
        self.open.push(version)
    }

    fn reserve(&mut self, bytes: usize) -> ControlFlow<()> {
        self.exhausted = self.sort.grow_to(bytes - bytes % UNCHARGED_BYTES).err();
        if self.exhausted.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

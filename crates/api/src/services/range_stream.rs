//! RangeStream: a range in chunks, all of them at the revision that was current when it began.

use std::{ops::ControlFlow, sync::Arc};

use conclave_state::{
    memory::{Budget, Charge, Exhausted, Pool, UNCHARGED_BYTES},
    mvcc::{self, Progress, Published, RangeRead, ReadView, Sink, VersionRef},
    state::{self, Request},
};
use conclave_wire::etcdserverpb as pb;

use super::{
    range_cursor::{Next, RangeCursor},
    range_encoder::{self, RangeReply},
    slices::{self, SLICE, Slice},
};
use crate::{
    Api,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
    policy::{authz::Consistency, budget::BuildError},
};

/// Keys in the first chunk (etcd's `initialStreamChunkLimit`). Later chunks are limited only in bytes.
const FIRST_CHUNK_KEYS: usize = 10;

pub(crate) async fn range_stream(
    api: &Api,
    mut messages: Requests,
    mut metadata: Box<Metadata>,
    out: &Outgoing,
) -> Result<(), Status> {
    let request: pb::RangeRequest = codec::decode_streamed(messages.only().await?)?;
    state::check_range_stream(&request)?;
    let requested = Request::Range { key: &request.key, range_end: &request.range_end };
    let view = api.permit_read(&metadata, Consistency::serializable_if(request.serializable), &requested).await?;
    metadata.caller = api.caller_or_anonymous(&view, &metadata)?;
    api.while_permitted(&metadata, &requested, send_range(api, &request, view, out)).await
}

async fn send_range(api: &Api, request: &pb::RangeRequest, view: Arc<ReadView>, out: &Outgoing) -> Result<(), Status> {
    let header = api.header(view.position.revision, api.handle.status().term);
    let query = state::query(request)?;
    let published = api.handle.published().clone();
    let max_bytes = api.chunk_bytes();

    // A sort or a count needs the whole range before it can send anything. `slices::run` calls the closure repeatedly,
    // for a few milliseconds of reading each time. `paused` is the state that the previous call left, or `None` to
    // start from the beginning.
    if query.sort.is_some() || query.count_only {
        let chunks = slices::run(api, None, move |memory, paused: Option<(Chunks, RangeRead)>| {
            let (chunks, read) =
                paused.unwrap_or_else(|| (Chunks::new(memory, max_bytes), RangeRead::new(query.clone())));
            chunks.step(read, &published, &view, &header)
        });
        let chunks: Vec<_> =
            Box::pin(chunks).await?.into_iter().map(|chunk| chunk.counted_in_backlog(&out.backlog)).collect();
        for chunk in chunks {
            out.send_encoded(chunk).await;
        }
        return Ok(());
    }

    // Any other range is read one chunk at a time, as the client takes them. Only the last chunk has the header.
    // The guard keeps `view` alive for a limited time. After that, the cursor reads the same revision from newer views.
    let (mut cursor, _view_guard) = RangeCursor::new(&api.handle, view, query);
    let mut max_keys = FIRST_CHUNK_KEYS;
    loop {
        let backlog = out.backlog.clone();
        let chunk = api.build_on_reader_pool(max_bytes, move |memory| {
            let mut chunk = RangeReply::new(memory, max_bytes);
            let next = cursor.fill(&mut chunk, max_keys)?;
            if let Next::Done(summary) = next {
                chunk.write_header(&header);
                chunk.write_summary(summary);
            } else if chunk.keys() == 0 {
                // The read paused before it found a key, so there is nothing to send yet.
                return Ok((None, next));
            }
            Ok((Some(chunk.finish_streamed()?.counted_in_backlog(&backlog)), next))
        });
        let (chunk, next) = chunk.await?;
        if let Some(chunk) = chunk {
            out.send_encoded(chunk).await;
            max_keys = usize::MAX;
        }
        let Next::More(advanced) = next else { return Ok(()) };
        cursor = *advanced;
        out.flush().await;
    }
}

/// Builds all chunks at once, for a request that sorts or only counts. Together they equal the response of Range.
///
/// This deliberately differs from etcd, which sorts each chunk by itself and continues after that chunk's last key, and
/// so repeats keys.
struct Chunks {
    memory: Budget,
    max_bytes: usize,
    full: Vec<RangeReply>,
    /// The chunk that is being filled.
    open: RangeReply,
    /// The memory that the sort holds.
    sort: Charge,
    /// Set if the sort was refused memory. A chunk keeps track of its own refusal.
    exhausted: Option<Exhausted>,
}

impl Chunks {
    fn new(memory: &Budget, max_bytes: usize) -> Self {
        let open = RangeReply::new(memory, max_bytes);
        let sort = memory.empty(Pool::Replies);
        Self { memory: memory.clone(), max_bytes, full: Vec::new(), open, sort, exhausted: None }
    }

    /// Continues the read for one slice. Returns the state to resume from, or the finished chunks.
    fn step(
        mut self,
        mut read: RangeRead,
        published: &Published,
        view: &ReadView,
        header: &pb::ResponseHeader,
    ) -> Result<Slice<(Self, RangeRead), Vec<Encoded>>, BuildError> {
        let mut effort = SLICE;
        let progress = mvcc::read_unless_compacted(published, view, read.query().revision, |view| {
            read.step(&view.view, view.position, &mut self, &mut effort)
        })?;

        let held_bytes = self.sort.bytes() + self.full.iter().map(RangeReply::len).sum::<usize>() + self.open.len();
        match progress {
            Progress::Paused => Ok(Slice::Paused { held_bytes, state: (self, read) }),
            // Memory ran out, for the sort or else for a chunk. The error says how much to wait for before the next attempt.
            Progress::Declined => {
                // The chunks take about as much memory as the sort, or more if the sort holds no values.
                let requested = (2 * self.sort.bytes()).max(held_bytes + self.max_bytes);
                let permanent = requested > self.memory.largest(Pool::Replies);
                Err(self.exhausted.unwrap_or(Exhausted { requested, permanent, ..self.open.exhausted() }).into())
            }
            Progress::Done(summary) => {
                self.open.write_header(header);
                self.open.write_summary(summary);
                let chunks = self.full.into_iter().chain([self.open]).map(RangeReply::finish_streamed);
                Ok(Slice::Done(chunks.collect::<Result<_, Status>>()?))
            }
        }
    }
}

impl Sink for Chunks {
    fn push(&mut self, version: VersionRef<'_>) -> ControlFlow<()> {
        if self.open.keys() > 0 && self.open.len() + range_encoder::field_len(version) > self.max_bytes {
            self.full.push(std::mem::replace(&mut self.open, RangeReply::new(&self.memory, self.max_bytes)));
        }
        self.open.push(version)
    }

    fn reserve(&mut self, bytes: usize) -> ControlFlow<()> {
        // Rounding down makes the charge grow in steps, so that the budget is not locked for every key.
        self.exhausted = self.sort.grow_to(bytes - bytes % UNCHARGED_BYTES).err();
        if self.exhausted.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

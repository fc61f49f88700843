//! The Watch service: passes requests to the watch hub and streams its responses back.
//!
//! The handler runs inside its response body, so it advances only as fast as the client reads. Flow control stalls both
//! directions for a client that stops reading. Its events stay in the bounded outbox, and its watchers start lagging
//! when that is full.

use std::{mem, sync::Arc, task::Poll};

use bytes::{Bytes, BytesMut};
use conclave_proto::{
    conclave::v1::{WatchCreate, WatchRange, WatchRequest, watch_request},
    etcdserverpb::{self as pb, watch_create_request::FilterType, watch_request::RequestUnion},
};

use super::{
    Api,
    body::Outgoing,
    frame,
    frame::{Framed, Messages},
    metadata::Metadata,
    status::Status,
};
use crate::{
    error::{Code, Error},
    memory::{self, Budget, Charge, Exhausted, Pool, UNCHARGED_BYTES},
    mutants::{self, Mutant},
    mvcc::KeyRange,
    state::Request,
    types::Revision,
    watch::{Create, EventCursor, Frame, Inbox, Input, Outbox, StoredEvents, StreamId, Taken},
};

/// Maximum ranges per watcher. Each is matched against every change.
const MAX_RANGES: usize = 1_000;

/// Frames are batched into chunks of about this size, which saves a measured quarter of the CPU per event.
const CHUNK: usize = 64 * 1024;

/// A body this large is sent as it is instead of being copied into a chunk: several watchers may share it.
const COPY_BELOW: usize = 16 * 1024;

/// A stream registered with the hub. Dropping it deregisters it.
pub(super) struct Stream<'a> {
    inbox: &'a Inbox,
    pub(super) id: StreamId,
    pub(super) outbox: Arc<Outbox>,
}

impl<'a> Stream<'a> {
    pub(super) fn open(inbox: &'a Inbox, outbox: Arc<Outbox>) -> Result<Self, Error> {
        let stream = Self { inbox, id: inbox.next_stream(), outbox };
        stream.send(Input::Open { stream: stream.id, outbox: Arc::clone(&stream.outbox) })?;
        Ok(stream)
    }

    /// Fails if the hub's inbox is full. That ends the stream, and the client opens another.
    pub(super) fn send(&self, input: Input) -> Result<(), Error> {
        if self.inbox.send(input) { Ok(()) } else { Err(Error::RequestTooManyRequests) }
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        assert!(self.inbox.send(Input::Close { stream: self.id }), "the inbox always takes a Close");
    }
}

/// A request from either Watch service.
pub(super) enum Asked {
    Create {
        watch: pb::WatchCreateRequest,
        also: Vec<WatchRange>,
        keys_only: bool,
    },
    Cancel(i64),
    Progress,
    /// An unknown request, which is ignored as in etcd.
    Nothing,
}

pub(super) fn of_etcd(message: Bytes) -> Result<Asked, Status> {
    let request: pb::WatchRequest = frame::decode_streamed(message)?;
    Ok(match request.request_union {
        Some(RequestUnion::CreateRequest(watch)) => Asked::Create { watch, also: Vec::new(), keys_only: false },
        Some(RequestUnion::CancelRequest(cancel)) => Asked::Cancel(cancel.watch_id),
        Some(RequestUnion::ProgressRequest(_)) => Asked::Progress,
        None => Asked::Nothing,
    })
}

pub(super) fn of_many(message: Bytes) -> Result<Asked, Status> {
    let request: WatchRequest = frame::decode_streamed(message)?;
    Ok(match request.request {
        Some(watch_request::Request::Create(WatchCreate { watch, also, keys_only })) => {
            Asked::Create { watch: watch.unwrap_or_default(), also, keys_only }
        }
        Some(watch_request::Request::Cancel(cancel)) => Asked::Cancel(cancel.watch_id),
        Some(watch_request::Request::Progress(_)) => Asked::Progress,
        None => Asked::Nothing,
    })
}

enum Step {
    Frames(Taken),
    Request(Bytes),
    /// The client closed its side. As with etcd, its watchers stay.
    HalfClosed,
}

pub(super) async fn watch<B>(
    api: &Api,
    mut messages: Messages<B>,
    metadata: &Metadata,
    out: &Outgoing,
    read: fn(Bytes) -> Result<Asked, Status>,
) -> Result<(), Status>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let outbox = Outbox::among(
        api.limits.watch_outbox_bytes,
        metadata.crowd.clone().unwrap_or_default(),
        &api.memory,
        &out.backlog,
    );
    let stream = Stream::open(api.handle.watch_inbox(), outbox)?;
    let mut frames = Vec::new();
    let mut listening = true;
    loop {
        let step = std::future::poll_fn(|cx| {
            // Poll requests first, so that a cancel does not wait behind a backlog. Skip them while the hub is holding
            // frames back for this stream, because their responses would not fit.
            if listening && !stream.outbox.is_held() {
                match messages.poll_next(cx) {
                    Poll::Ready(Ok(Some(message))) => return Poll::Ready(Ok(Step::Request(message))),
                    Poll::Ready(Ok(None)) => return Poll::Ready(Ok(Step::HalfClosed)),
                    Poll::Ready(Err(status)) => return Poll::Ready(Err(status)),
                    Poll::Pending => {}
                }
            }
            stream.outbox.poll_take(cx, &mut frames).map(|taken| Ok(Step::Frames(taken)))
        })
        .await?;
        match step {
            Step::Request(message) => request(api, metadata, &stream, read(message)?).await?,
            Step::HalfClosed => listening = false,
            Step::Frames(taken) => {
                send(api, &stream.outbox, &mut frames, out).await?;
                match taken {
                    Taken::All => {}
                    Taken::AllSendDrained => stream.send(Input::Drained { stream: stream.id })?,
                    Taken::Closed => return Err(Error::RequestTooManyRequests.into()),
                }
            }
        }
    }
}

async fn request(api: &Api, metadata: &Metadata, stream: &Stream<'_>, asked: Asked) -> Result<(), Error> {
    let id = stream.id;
    match asked {
        Asked::Create { watch, also, keys_only } => {
            let first = WatchRange { key: watch.key.clone(), range_end: watch.range_end.clone() };
            let ranges: Vec<_> = [first].into_iter().chain(also).collect();
            let admitted = match refusal(api, metadata, watch.start_revision, &ranges).await {
                Some(reason) => Err(reason),
                None => charge_ranges(&api.memory, &ranges).map_err(|full| Status::from(full).text.into_owned()),
            };
            stream.send(match admitted {
                Ok(charge) => Input::Create { stream: id, create: parse(&watch, ranges, keys_only, charge.as_ref()) },
                Err(reason) => Input::Refuse { stream: id, reason },
            })
        }
        Asked::Cancel(watch_id) => stream.send(Input::Cancel { stream: id, watch_id }),
        Asked::Progress => stream.send(Input::Progress { stream: id }),
        Asked::Nothing => Ok(()),
    }
}

/// Returns the reason to reject a watch, in the format that etcd clients expect. Ranges are authorized as the client
/// sent them.
async fn refusal(api: &Api, metadata: &Metadata, start_revision: i64, ranges: &[WatchRange]) -> Option<String> {
    // Of two mistakes etcd names this one.
    if start_revision < 0 {
        return Some(Error::Compacted.text().to_owned());
    }
    if ranges.len() > MAX_RANGES {
        return Some(format!("conclave: a watcher has {} ranges; the limit is {MAX_RANGES}", ranges.len()));
    }
    for range in ranges {
        let is_open = *range.range_end == [0];
        let range_end = if is_open && mutants::is(Mutant::FromKeyUnasked) { &[] } else { &range.range_end[..] };
        let asked = Request::Range { key: from(&range.key), range_end };
        if let Err(error) = api.permit(metadata, &asked).await {
            return Some(format!("rpc error: code = {:?} desc = {}", error.code(), error.text()));
        }
    }
    None
}

/// An empty key means the smallest key.
fn from(key: &Bytes) -> &[u8] {
    if key.is_empty() { &[0] } else { key }
}

/// Charges a watcher with long or many keys. It may live for days, so it must not take the reserve for small charges.
fn charge_ranges(budget: &Budget, ranges: &[WatchRange]) -> Result<Option<Arc<Charge>>, Exhausted> {
    /// The hub's bookkeeping for one range.
    const RANGE_BYTES: usize = 256;
    let bytes: usize = ranges.iter().map(|range| RANGE_BYTES + range.key.len() + range.range_end.len()).sum();
    if bytes <= UNCHARGED_BYTES {
        return Ok(None);
    }
    budget.check(Pool::Watches, bytes)?;
    Ok(Some(Arc::new(budget.charge(Pool::Watches, bytes)?)))
}

/// Copies a key, so that a watcher holds its own charge, and neither the buffer nor the charge of its request.
fn detach(key: &[u8], charge: Option<&Arc<Charge>>) -> Bytes {
    let key = Bytes::copy_from_slice(key);
    match charge {
        Some(charge) => memory::attach(key, Arc::clone(charge)),
        None => key,
    }
}

fn parse(
    create: &pb::WatchCreateRequest,
    ranges: Vec<WatchRange>,
    keys_only: bool,
    charge: Option<&Arc<Charge>>,
) -> Create {
    let parsed = |range: WatchRange| {
        let key = if range.key.is_empty() { Bytes::from_static(&[0]) } else { range.key };
        KeyRange::parse(&detach(&key, charge), &detach(&range.range_end, charge))
    };
    let filtered = |filter: FilterType| create.filters.contains(&(filter as i32));
    Create {
        watch_id: create.watch_id,
        ranges: ranges.into_iter().map(parsed).collect(),
        start: Revision(create.start_revision),
        progress_notify: create.progress_notify,
        no_put: filtered(FilterType::Noput),
        no_delete: filtered(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        fragment: create.fragment,
        keys_only,
    }
}

/// Sends the frames as framed messages, in chunks. The outbox holds their charge until its next take.
async fn send(api: &Api, outbox: &Outbox, frames: &mut Vec<Frame>, out: &Outgoing) -> Result<(), Status> {
    let waiting: usize = frames.iter().map(|frame| frame::PREFIX + frame.message_len()).sum();
    let mut left = waiting;
    let mut chunk = BytesMut::with_capacity(left.min(CHUNK));
    for response in frames.drain(..) {
        left -= frame::PREFIX + response.message_len();
        if let Some(stored) = &response.stored {
            out.send_charged(mem::take(&mut chunk).freeze()).await;
            Box::pin(send_stored(api, outbox, &response, stored, out)).await?;
            continue;
        }
        frame::put_prefix(&mut chunk, response.message_len());
        if response.body.len() < COPY_BELOW {
            response.write(&mut chunk);
        } else {
            response.write_id(&mut chunk);
            out.send_charged(mem::take(&mut chunk).freeze()).await;
            out.send_charged(response.body).await;
        }
        if chunk.len() >= CHUNK - COPY_BELOW {
            out.send_charged(mem::replace(&mut chunk, BytesMut::with_capacity(left.min(CHUNK))).freeze()).await;
        }
    }
    out.send_charged(chunk.freeze()).await;
    if waiting >= COPY_BELOW {
        out.flush().await;
    }
    Ok(())
}

/// Reads a response's events from the store and sends them, one chunk at a time.
async fn send_stored(
    api: &Api,
    outbox: &Outbox,
    response: &Frame,
    stored: &Arc<StoredEvents>,
    out: &Outgoing,
) -> Result<(), Status> {
    let (mut cursor, mut is_first) = (Some(EventCursor::default()), true);
    let max_bytes = api.chunk_bytes().min(stored.bytes());
    while let Some(at) = cursor {
        out.flush().await;
        let (events, published, backlog) = (Arc::clone(stored), api.handle.published().clone(), out.backlog.clone());
        outbox.set_reading_store(true);
        let read = api.build(max_bytes, move |memory| {
            let (chunk, next) = events.read(&published, at, max_bytes)?;
            let charge = memory.charge(Pool::Replies, chunk.len().max(max_bytes))?;
            Ok((Framed::from(chunk).with(Some(charge)).pending_in(&backlog), next))
        });
        // On this code, clients resume after their last event. The hub then reports a compaction in the usual way.
        let interrupted =
            |status: Status| Status::with(Code::Unavailable, format!("conclave: watch interrupted: {}", status.text));
        let (chunk, next) = read.await.map_err(interrupted)?;
        outbox.set_reading_store(false);
        if mem::take(&mut is_first) || stored.is_fragmented() {
            let length = response.message_len() + if stored.is_fragmented() { chunk.len() } else { stored.bytes() };
            frame::check_length(length)?;
            let mut head = BytesMut::new();
            frame::put_prefix(&mut head, length);
            response.write(&mut head);
            out.send(head.freeze()).await;
        }
        out.send_framed(chunk).await;
        cursor = next;
    }
    Ok(())
}

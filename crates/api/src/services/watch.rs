//! The Watch service: passes requests to the watch hub and streams its responses back.
//!
//! The *hub* is the member's watch stage. It takes requests from one inbox, and puts encoded responses, called *frames*, in each
//! stream's outbox.
//!
//! The handler runs inside its response body, so it advances only as fast as the client reads. Flow control stalls both
//! directions for a client that stops reading. Its events stay in the bounded outbox, and its watchers start lagging
//! when that is full.

mod access;

use std::{pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    memory::{self, Budget, Charge, Exhausted, Pool, UNCHARGED_BYTES},
    mvcc::KeyRange,
    state::Request,
    watch::{Create, DrainState, EventCursor, Frame, Inbox, Input, Outbox, StoredEvents, StreamId},
};
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::{
        raft::v1::Caller,
        v1::{WatchCreate, WatchRange, WatchRequest, watch_request},
    },
    etcdserverpb::{self as pb, watch_create_request::FilterType, watch_request::RequestUnion},
};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use self::access::Access;
use crate::{
    Api, Protocol,
    pipeline::{
        codec::{self, Encoded},
        metadata::Metadata,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

/// Maximum ranges per watcher. Each is matched against every change.
const MAX_RANGES: usize = 1_000;
/// A browser cannot send progress requests on an open stream. Without progress, the console would resume a quiet watch
/// at an old revision, which may be compacted by then.
const CONSOLE_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Ends a stream of etcd's Go client instead of refusing a watcher. That client adds all watches to one stream, and a
/// refusal is final. After this error, it resumes them on a new stream with its present token.
const TOKEN_OUTDATED: Status =
    Status::new(Code::Unavailable, "conclave: the token of this stream opens no new watch; open another stream");

/// A stream registered with the hub. Dropping it deregisters it.
pub(crate) struct Stream<'a> {
    inbox: &'a Inbox,
    pub(crate) id: StreamId,
    pub(crate) outbox: Arc<Outbox>,
}

impl<'a> Stream<'a> {
    pub(crate) fn open(inbox: &'a Inbox, outbox: Arc<Outbox>) -> Result<Self, Error> {
        let stream = Self { inbox, id: inbox.next_stream(), outbox };
        stream.send(Input::Open { stream: stream.id, outbox: Arc::clone(&stream.outbox) })?;
        Ok(stream)
    }

    /// Fails if the hub's inbox is full. That ends the stream, and the client opens another.
    pub(crate) fn send(&self, input: Input) -> Result<(), Error> {
        if self.inbox.send(input) { Ok(()) } else { Err(Error::RequestTooManyRequests) }
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        assert!(self.inbox.send(Input::Close { stream: self.id }), "the inbox always accepts Close");
    }
}

/// A request to etcd's Watch service, or to Conclave's, which adds `extra_ranges` and `keys_only`.
pub(crate) enum WatchCommand {
    Create {
        watch: pb::WatchCreateRequest,
        extra_ranges: Vec<WatchRange>,
        keys_only: bool,
    },
    Cancel(i64),
    Progress,
    /// An unknown request, which is ignored as in etcd.
    Nothing,
}

pub(crate) fn decode_etcd_request(message: Bytes) -> Result<WatchCommand, Status> {
    let request: pb::WatchRequest = codec::decode_streamed(message)?;
    Ok(match request.request_union {
        Some(RequestUnion::CreateRequest(watch)) => {
            WatchCommand::Create { watch, extra_ranges: Vec::new(), keys_only: false }
        }
        Some(RequestUnion::CancelRequest(cancel)) => WatchCommand::Cancel(cancel.watch_id),
        Some(RequestUnion::ProgressRequest(_)) => WatchCommand::Progress,
        None => WatchCommand::Nothing,
    })
}

pub(crate) fn decode_multi_range_request(message: Bytes) -> Result<WatchCommand, Status> {
    let request: WatchRequest = codec::decode_streamed(message)?;
    Ok(match request.request {
        Some(watch_request::Request::Create(WatchCreate { watch, also: extra_ranges, keys_only })) => {
            WatchCommand::Create { watch: watch.unwrap_or_default(), extra_ranges, keys_only }
        }
        Some(watch_request::Request::Cancel(cancel)) => WatchCommand::Cancel(cancel.watch_id),
        Some(watch_request::Request::Progress(_)) => WatchCommand::Progress,
        None => WatchCommand::Nothing,
    })
}

/// What the loop in [`watch`] handles next.
enum Step {
    /// The outbox has moved its frames to the loop's buffer.
    Frames(DrainState),
    Request(Bytes),
    /// The client closed its side. As with etcd, its watchers stay.
    HalfClosed,
    /// Users or roles have changed.
    AuthChanged,
    /// See [`CONSOLE_PROGRESS_INTERVAL`].
    ProgressDue,
}

/// Serves one stream of etcd's Watch service or of Conclave's multi-range one. They differ only in `decode`.
pub(crate) async fn watch(
    api: &Api,
    mut messages: Requests,
    metadata: &Metadata,
    out: &Outgoing,
    decode: fn(Bytes) -> Result<WatchCommand, Status>,
) -> Result<(), Status> {
    let outbox = Outbox::for_connection(
        api.limits.watch_outbox_bytes,
        metadata.watcher_count.clone().unwrap_or_default(),
        &api.memory,
        &out.backlog,
    );
    let stream = Stream::open(api.handle.watch_inbox(), outbox)?;
    // While this guard lives, load reports count the stream's watchers under its client.
    let _client = api.admission.activity.attribute(stream.id, api.client(metadata));
    let mut frames = Vec::new();
    let mut expects_requests = true;
    let mut access = Access::new(api, metadata);
    let mut auth_change = pin!(access.next_change());
    let is_console = metadata.ticket.as_ref().is_some_and(|ticket| ticket.sender().protocol == Protocol::Console);
    let mut progress = is_console.then(|| {
        let mut ticks = interval_at(Instant::now() + CONSOLE_PROGRESS_INTERVAL, CONSOLE_PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    });
    loop {
        let step = std::future::poll_fn(|cx| {
            // Poll requests first, so that a cancel does not wait behind a backlog. Skip them while the hub is holding
            // frames back for this stream, because their responses would not fit.
            if expects_requests && !stream.outbox.is_held() {
                match messages.poll_next(cx) {
                    Poll::Ready(Ok(Some(message))) => return Poll::Ready(Ok(Step::Request(message))),
                    Poll::Ready(Ok(None)) => return Poll::Ready(Ok(Step::HalfClosed)),
                    Poll::Ready(Err(status)) => return Poll::Ready(Err(status)),
                    Poll::Pending => {}
                }
            }
            if let Poll::Ready(taken) = stream.outbox.poll_take(cx, &mut frames) {
                return Poll::Ready(Ok(Step::Frames(taken)));
            }
            if progress.as_mut().is_some_and(|ticks| ticks.poll_tick(cx).is_ready()) {
                return Poll::Ready(Ok(Step::ProgressDue));
            }
            auth_change.as_mut().poll(cx).map(|()| Ok(Step::AuthChanged))
        })
        .await?;

        access.follow_changes(&stream)?;
        match step {
            Step::Request(message) => handle_request(api, metadata, &stream, &mut access, decode(message)?).await?,
            Step::HalfClosed => expects_requests = false,
            Step::AuthChanged => auth_change.set(access.next_change()),
            Step::ProgressDue => stream.send(Input::Progress { stream: stream.id })?,
            Step::Frames(taken) => {
                access.screen(&mut frames);
                send(api, &stream.outbox, &mut frames, out).await?;
                match taken {
                    DrainState::All => {}
                    // The hub has held frames back, and waits to hear that there is space.
                    DrainState::AllSendDrained => stream.send(Input::Drained { stream: stream.id })?,
                    // The client kept sending requests without reading the responses.
                    DrainState::Closed => return Err(Error::RequestTooManyRequests.into()),
                }
            }
        }
    }
}

async fn handle_request(
    api: &Api,
    metadata: &Metadata,
    stream: &Stream<'_>,
    access: &mut Access<'_>,
    request: WatchCommand,
) -> Result<(), Status> {
    let id = stream.id;
    let sent = match request {
        WatchCommand::Create { watch, extra_ranges, keys_only } => {
            let first = WatchRange { key: watch.key.clone(), range_end: watch.range_end.clone() };
            let ranges: Vec<_> = [first].into_iter().chain(extra_ranges).collect();
            let may_have_newer_token = metadata.is_from_etcd_go_client && metadata.bound_user().is_some();
            // Boxed, so that an idle stream keeps no memory for a copy of its metadata.
            let permitted = Box::pin(permit(api, access, watch.start_revision, &ranges)).await;
            let caller = match permitted {
                Ok(caller) => caller,
                Err(reason) if may_have_newer_token && reason == cancel_reason(Error::InvalidAuthToken) => {
                    return Err(TOKEN_OUTDATED);
                }
                Err(reason) => return Ok(stream.send(Input::Reject { stream: id, reason })?),
            };

            access.admit(stream, caller)?;
            let admitted = if ranges.iter().all(|range| access.may_read(start_key(&range.key), &range.range_end)) {
                charge_ranges(&api.memory, &ranges).map_err(|full| Status::from(full).text.into_owned())
            } else {
                Err(cancel_reason(Error::PermissionDenied))
            };
            stream.send(match admitted {
                Ok(charge) => {
                    Input::Create { stream: id, create: to_create(&watch, ranges, keys_only, charge.as_ref()) }
                }
                Err(reason) => Input::Reject { stream: id, reason },
            })
        }
        WatchCommand::Cancel(watch_id) => stream.send(Input::Cancel { stream: id, watch_id }),
        WatchCommand::Progress => stream.send(Input::Progress { stream: id }),
        WatchCommand::Nothing => Ok(()),
    };
    Ok(sent?)
}

/// Returns the caller, or the reason to reject a watch. Ranges are authorized as the client sent them.
async fn permit(
    api: &Api,
    access: &Access<'_>,
    start_revision: i64,
    ranges: &[WatchRange],
) -> Result<Option<Caller>, String> {
    // etcd reports a negative revision as compacted, and does so before it checks permissions.
    if start_revision < 0 {
        return Err(Error::Compacted.text().to_owned());
    }
    if ranges.len() > MAX_RANGES {
        return Err(format!("conclave: a watcher has {} ranges; the limit is {MAX_RANGES}", ranges.len()));
    }

    let credentials = access.credentials();
    let mut caller = None;
    for range in ranges {
        let request = Request::Range { key: start_key(&range.key), range_end: &range.range_end };
        caller = api.permit(&credentials, &request).await.map_err(cancel_reason)?;
    }
    Ok(caller)
}

/// Formats an error as etcd's clients expect it in a cancellation.
fn cancel_reason(error: Error) -> String {
    format!("rpc error: code = {:?} desc = {}", error.code(), error.text())
}

/// An empty key means the smallest key.
fn start_key(key: &Bytes) -> &[u8] {
    if key.is_empty() { &[0] } else { key }
}

/// Charges a watcher with long or many keys to the memory budget.
///
/// The budget keeps a reserve for small charges, which a watcher must not use because it may live for days.
/// `Budget::charge` could draw on that reserve, so `Budget::check` first tests that the bytes fit without it.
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

/// Copies a key out of its request, and attaches the watcher's charge. A slice would keep the whole request, and the
/// request's charge, alive for as long as the watcher.
fn detach(key: &[u8], charge: Option<&Arc<Charge>>) -> Bytes {
    let key = Bytes::copy_from_slice(key);
    match charge {
        Some(charge) => memory::attach(key, Arc::clone(charge)),
        None => key,
    }
}

fn to_create(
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

/// Sends one message per frame. The frames stay charged to the outbox until the next `poll_take`, so after a large
/// batch this waits until the transport has taken the bytes.
async fn send(api: &Api, outbox: &Outbox, frames: &mut Vec<Frame>, out: &Outgoing) -> Result<(), Status> {
    let mut sent = 0;
    for response in frames.drain(..) {
        let length = response.message_len();
        sent += length;
        if let Some(stored) = &response.stored {
            Box::pin(send_stored(api, outbox, &response, stored, out)).await?;
        } else if length <= UNCHARGED_BYTES {
            out.send_small(response.into()).await;
        } else {
            // A large body is not copied, because several watchers may share it.
            let mut id = Vec::new();
            response.write_id(&mut id);
            out.start(length, id.into()).await;
            out.send_charged(response.body).await;
        }
    }
    if sent > UNCHARGED_BYTES {
        out.flush().await;
    }
    Ok(())
}

/// Sends a response whose frame only refers to its events. They are read from the store, one chunk at a time, and each
/// read waits until the transport has taken the previous chunk.
async fn send_stored(
    api: &Api,
    outbox: &Outbox,
    response: &Frame,
    stored: &Arc<StoredEvents>,
    out: &Outgoing,
) -> Result<(), Status> {
    let mut cursor = Some(EventCursor::default());
    let mut is_first = true;
    let max_bytes = api.chunk_bytes().min(stored.bytes());
    while let Some(at) = cursor {
        out.flush().await;
        let events = Arc::clone(stored);
        let published = api.handle.published().clone();
        let backlog = out.backlog.clone();
        // Record that the stream now waits for the store, and not for a slow client.
        outbox.set_reading_store(true);
        let read = api.build_on_reader_pool(max_bytes, move |memory| {
            let (chunk, next) = events.read(&published, at, max_bytes)?;
            let charge = memory.charge(Pool::Replies, chunk.len().max(max_bytes))?;
            Ok((Encoded::from(chunk).with_charge(Some(charge)).counted_in_backlog(&backlog), next))
        });
        // On `Unavailable`, clients watch again after their last event. If a compaction made the read fail, the hub
        // reports it to that new watcher.
        let interrupted =
            |status: Status| Status::with(Code::Unavailable, format!("conclave: watch interrupted: {}", status.text));
        let (chunk, next) = read.await.map_err(interrupted)?;
        outbox.set_reading_store(false);

        // In a fragmented response, each chunk starts its own message. Otherwise all chunks form one message.
        if is_first || stored.is_fragmented() {
            let event_bytes = if stored.is_fragmented() { chunk.len() } else { stored.bytes() };
            let length = response.message_len() + event_bytes;
            codec::check_length(length)?;
            let mut head = Vec::new();
            response.write(&mut head);
            out.start(length, head.into()).await;
        }
        out.send_chunks(chunk).await;
        cursor = next;
        is_first = false;
    }
    Ok(())
}

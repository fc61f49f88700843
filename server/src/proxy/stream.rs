//! A client's watch stream.
//!
//! Each watcher gets its events from a *feed*, a watcher on a member that clients may share (`feeds`). Feeds put
//! responses in the stream's bounded *outbox*, and [`WatchBody`] sends them. Once a response does not fit, the outbox is
//! *held*: it accepts nothing until the client has drained it. A watcher whose events are refused is paused, and later
//! resumes on a new feed.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use conclave_api::{Shape, Status};
use conclave_state::{
    error::Error,
    watch::{DrainState, Frame, Outbox},
};
use conclave_wire::etcdserverpb::{self as pb, watch_request::RequestUnion};
use futures::future::join_all;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::{
    caller::CallerKey,
    clients::Account,
    feeds::{FeedOptions, Feeds, Watcher},
    namespace::Namespace,
};
use crate::transport::{self, Incoming, Messages};

/// Bytes that a client may leave unread before its watchers are paused.
const OUTBOX_BYTES: usize = 1 << 20;
/// A longer response is sent without a copy, because many streams may share it.
const MAX_COPIED_BYTES: usize = 4 << 10;
/// Maximum request size. A request holds one key range.
const MAX_REQUEST_BYTES: usize = 2 << 20;
/// How long to wait for a progress response before retrying with the current feeds.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// A large stream waits `PROGRESS_TIMEOUT` for each thousand watchers, up to this limit.
const MAX_PROGRESS_TIMEOUT: Duration = Duration::from_secs(16);
/// Asking the feeds for their progress can fail without yielding. Without this delay, the retries would block the
/// thread.
const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(10);
/// etcd's watch ID for responses that belong to no watcher.
const NO_WATCH_ID: i64 = -1;
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// A client's watchers and queued responses.
pub(super) struct Stream {
    outbox: Arc<Outbox>,
    account: Rc<Account>,
    /// The bytes that `account` holds for the outbox.
    queued_bytes: Cell<usize>,
    watchers: RefCell<BTreeMap<i64, Rc<Watcher>>>,
    /// Watchers paused until the outbox has space.
    paused: RefCell<Vec<Rc<Watcher>>>,
    /// The highest revision of an event or progress notification that any of the watchers was sent.
    highest_revision_sent: Cell<i64>,
    /// Responses that must not be dropped, waiting for outbox space. `push` refuses events meanwhile, so none can
    /// overtake its watcher's `created` response. The queue is bounded because no request is read while the outbox is
    /// held.
    pending: RefCell<VecDeque<Frame>>,
    /// The error that `fail` was given. `WatchBody` sends it once it has emptied the closed outbox.
    failed: RefCell<Option<Status>>,
    /// A progress request is in flight.
    awaits_progress: Cell<bool>,
    /// Another progress request has arrived since the feeds were last asked.
    has_newer_progress_request: Cell<bool>,
    /// The client is etcd's Go client, which logs in again whenever it reopens a stream.
    logs_in_again: Cell<bool>,
}

impl Stream {
    fn new(account: Rc<Account>) -> Self {
        Self {
            outbox: Outbox::new(OUTBOX_BYTES),
            account,
            queued_bytes: Cell::new(0),
            watchers: RefCell::default(),
            paused: RefCell::default(),
            highest_revision_sent: Cell::new(0),
            pending: RefCell::default(),
            failed: RefCell::default(),
            awaits_progress: Cell::new(false),
            has_newer_progress_request: Cell::new(false),
            logs_in_again: Cell::new(false),
        }
    }

    /// Whether the stream's token has worked, and its client would open another stream with a new one.
    pub(super) fn could_get_new_token(&self) -> bool {
        self.logs_in_again.get() && self.watchers.borrow().values().any(|watcher| watcher.created.get())
    }

    /// Queues a response. Returns false if the outbox is full or earlier responses are waiting.
    pub(super) fn push(&self, watch_id: i64, body: Bytes) -> bool {
        let bytes = body.len();
        let is_queued = self.pending.borrow().is_empty() && self.outbox.push(Frame::new(watch_id, body));
        if is_queued {
            self.account.hold(bytes);
            self.queued_bytes.update(|queued| queued + bytes);
        }
        is_queued
    }

    /// Queues a response that must not be dropped.
    pub(super) fn queue_response(&self, watch_id: i64, response: &pb::WatchResponse) {
        let body = Bytes::from(response.encode_to_vec());
        if !self.push(watch_id, body.clone()) {
            self.pending.borrow_mut().push_back(Frame::new(watch_id, body));
        }
    }

    pub(super) fn pause(&self, watcher: Rc<Watcher>) {
        self.paused.borrow_mut().push(watcher);
    }

    pub(super) fn record_sent(&self, revision: i64) {
        self.highest_revision_sent.set(self.highest_revision_sent.get().max(revision));
    }

    pub(super) fn remove_watcher(&self, id: i64) {
        self.watchers.borrow_mut().remove(&id);
    }

    /// Ends the stream.
    pub(super) fn fail(&self, status: &Status) {
        *self.failed.borrow_mut() = Some(status.clone());
        self.outbox.close();
    }

    /// Resumes waiting responses and watchers after the client has drained the outbox.
    fn resume(&self, feeds: &Rc<Feeds>) {
        self.outbox.release();
        if self.flush_pending() {
            self.paused
                .take()
                .into_iter()
                .filter(|watcher| !watcher.closed.get())
                .for_each(|watcher| feeds.start_feed(watcher));
        }
    }

    /// Moves waiting responses to the outbox. Returns whether all fit.
    fn flush_pending(&self) -> bool {
        let mut pending = self.pending.borrow_mut();
        while let Some(frame) = pending.front() {
            let fits = self.outbox.push(frame.clone());
            if !fits {
                break;
            }
            pending.pop_front();
        }
        pending.is_empty()
    }

    /// Sends the client the revision that all its watchers have reached.
    async fn send_progress(self: Rc<Self>, feeds: Rc<Feeds>) {
        while self.can_report_progress() {
            self.has_newer_progress_request.set(false);
            let thousands_of_watchers = (self.watchers.borrow().len() / 1_000) as u32;
            let wait = (PROGRESS_TIMEOUT * thousands_of_watchers).clamp(PROGRESS_TIMEOUT, MAX_PROGRESS_TIMEOUT);
            let reported = timeout(wait, self.delivered_up_to()).await.ok().flatten();

            let is_answered = reported.is_some_and(|revision| self.try_queue_progress(&feeds, revision));
            let is_done = is_answered || self.has_future_watcher(&feeds);
            if is_done && !self.has_newer_progress_request.get() {
                break;
            }
            sleep(PROGRESS_RETRY_DELAY).await;
        }
        self.awaits_progress.set(false);
    }

    /// As in etcd, a progress request is not answered if there are no watchers, or if one lags.
    fn can_report_progress(&self) -> bool {
        !self.watchers.borrow().is_empty() && self.paused.borrow().is_empty()
    }

    /// A watcher that starts in the future also prevents an answer. Ask the feeds before calling this, because on idle
    /// ranges the proxy does not otherwise learn that the cluster has reached the start.
    fn has_future_watcher(&self, feeds: &Feeds) -> bool {
        self.watchers.borrow().values().any(|watcher| feeds.starts_in_future(watcher))
    }

    /// Queues the answer to a progress request, once the feeds have `reported` a revision. Returns false if a watcher
    /// is behind that revision, because it was created or paused while the feeds were being asked.
    ///
    /// A client resumes after the revision in the answer. It would miss events if that were too high, and get some
    /// twice if it were too low. So this uses the watchers' current positions, which may be beyond `reported`.
    fn try_queue_progress(&self, feeds: &Feeds, reported: i64) -> bool {
        let watchers = self.watchers.borrow();
        let lowest = watchers.values().map(|watcher| feeds.revision_reached(watcher)).min().unwrap_or(0);
        let all_created = watchers.values().all(|watcher| watcher.created.get());
        if lowest < reported || !all_created || !self.can_report_progress() || self.has_future_watcher(feeds) {
            return false;
        }

        if lowest >= self.highest_revision_sent.get() {
            self.queue_progress(NO_WATCH_ID, lowest);
        } else {
            // Feeds advance independently, and no single revision is right for all watchers.
            watchers.values().for_each(|watcher| self.queue_progress(watcher.id, feeds.revision_reached(watcher)));
        }
        true
    }

    fn queue_progress(&self, watch_id: i64, revision: i64) {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        self.queue_response(watch_id, &pb::WatchResponse { header, ..Default::default() });
        self.record_sent(revision);
    }

    /// Returns the lowest progress of the watchers' feeds, or `None` if one of them has ended or was merged. A feed is
    /// *merged* when it has caught up and its watchers move to the shared feed of the same range.
    ///
    /// Never completes if a feed is merged while it is being asked, so the caller needs a timeout.
    async fn delivered_up_to(&self) -> Option<i64> {
        let mut feeds = BTreeMap::new();
        for watcher in self.watchers.borrow().values() {
            let feed = watcher.feed.borrow().upgrade()?;
            feeds.insert(Rc::as_ptr(&feed), feed);
        }
        join_all(feeds.values().map(|feed| feed.delivered_up_to())).await.into_iter().min()
    }
}

/// The response body of a watch stream. Reads requests, and writes responses as fast as the client reads them.
pub(super) struct WatchBody {
    feeds: Rc<Feeds>,
    namespace: Namespace,
    stream: Rc<Stream>,
    caller: CallerKey,
    messages: Messages,
    /// The responses just taken from the outbox. The field exists to reuse the allocation.
    frames: Vec<Frame>,
    /// Those responses as gRPC messages, and the bytes that the account holds for them.
    unsent: VecDeque<Bytes>,
    unsent_bytes: usize,
    /// The next automatically assigned watch ID.
    next_id: i64,
    /// False once the client has closed its side of the stream.
    reads_requests: bool,
    finished: bool,
}

impl WatchBody {
    /// Notes which kind of client has sent these headers.
    pub(super) fn for_client(self, headers: &http::HeaderMap) -> Self {
        self.stream.logs_in_again.set(conclave_api::is_from_etcd_go_client(headers));
        self
    }

    pub(super) fn new(
        feeds: Rc<Feeds>,
        namespace: Namespace,
        caller: CallerKey,
        body: Incoming,
        encoding: Option<String>,
        account: Rc<Account>,
    ) -> Self {
        let stream = Rc::new(Stream::new(account));
        feeds.add_stream(&stream);
        let messages = Messages::new(body, MAX_REQUEST_BYTES, encoding, Shape::BidiStream);
        Self {
            feeds,
            namespace,
            stream,
            caller,
            messages,
            frames: Vec::new(),
            unsent: VecDeque::new(),
            unsent_bytes: 0,
            next_id: 0,
            reads_requests: true,
            finished: false,
        }
    }

    fn handle_request(&mut self, message: Bytes) -> Result<(), Status> {
        match conclave_api::decode_streamed::<pb::WatchRequest>(message)?.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create),
            Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
                let canceled = self.stream.watchers.borrow_mut().remove(&watch_id);
                if let Some(watcher) = canceled {
                    let revision = self.feeds.revision_reached(&watcher);
                    self.feeds.cancel_watcher(&watcher);
                    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
                    self.stream
                        .queue_response(watch_id, &pb::WatchResponse { header, canceled: true, ..Default::default() });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) if !self.stream.awaits_progress.get() => {
                self.stream.awaits_progress.set(true);
                tokio::task::spawn_local(Rc::clone(&self.stream).send_progress(Rc::clone(&self.feeds)));
            }
            // The answer in flight may be older than this request. All such requests share one more answer.
            Some(RequestUnion::ProgressRequest(_)) => self.stream.has_newer_progress_request.set(true),
            None => {}
        }
        Ok(())
    }

    fn create(&mut self, create: pb::WatchCreateRequest) {
        let pb::WatchCreateRequest { mut key, mut range_end, filters, prev_kv, .. } = create;
        // In a watch, an empty key means the lowest key. The namespace would leave an empty key without its prefix.
        if key.is_empty() {
            key = Bytes::from_static(&[0]);
        }
        self.namespace.prefix_range(&mut key, &mut range_end);

        // ID 0 asks the server to choose one.
        let mut id = create.watch_id;
        if id == 0 {
            while self.stream.watchers.borrow().contains_key(&self.next_id) {
                self.next_id += 1;
            }
            id = self.next_id;
            self.next_id += 1;
        }
        if self.stream.watchers.borrow().contains_key(&id) {
            return self.reject(DUPLICATE_ID);
        }

        let watcher = Rc::new(Watcher {
            id,
            options: FeedOptions {
                key,
                end: range_end,
                prev_kv,
                filters,
                require_leader: self.caller.requires_leader(),
                only_for: self.caller.has_token().then(|| Box::new(self.caller.clone())),
            },
            caller: self.caller.clone(),
            progress_notify: create.progress_notify,
            stream: Rc::clone(&self.stream),
            next_revision: Cell::new(create.start_revision),
            created: Cell::new(false),
            closed: Cell::new(false),
            feed: RefCell::default(),
        });
        match self.feeds.start_watcher(Rc::clone(&watcher)) {
            Ok(()) => drop(self.stream.watchers.borrow_mut().insert(id, watcher)),
            Err(error) => self.reject(error.text()),
        }
    }

    fn reject(&self, reason: &str) {
        let cancel_reason = reason.to_owned();
        let response = pb::WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
        self.stream.queue_response(NO_WATCH_ID, &response);
    }

    fn end(&mut self, status: &Status) -> http_body::Frame<Bytes> {
        self.finished = true;
        http_body::Frame::trailers(status.trailers())
    }

    /// Moves `frames` to `unsent`.
    fn encode_frames(&mut self) {
        self.unsent_bytes = self.stream.queued_bytes.take();
        let mut chunk = BytesMut::new();
        for frame in self.frames.drain(..) {
            transport::put_prefix(&mut chunk, frame.message_len());
            if frame.body.len() <= MAX_COPIED_BYTES {
                frame.write(&mut chunk);
            } else {
                frame.write_id(&mut chunk);
                self.unsent.extend([chunk.split().freeze(), frame.body]);
            }
        }
        if !chunk.is_empty() {
            self.unsent.push_back(chunk.freeze());
        }
    }
}

impl http_body::Body for WatchBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
        while !self.finished {
            if let Some(chunk) = self.unsent.pop_front() {
                return Poll::Ready(Some(Ok(http_body::Frame::data(chunk))));
            }
            let sent_bytes = std::mem::take(&mut self.unsent_bytes);
            self.stream.account.release(sent_bytes);

            // Stop reading requests while the client is not reading, because their responses could not be queued.
            if self.reads_requests && !self.stream.outbox.is_held() {
                match self.messages.poll_next(cx) {
                    Poll::Ready(Ok(Some(message))) => match self.handle_request(message) {
                        Ok(()) => continue,
                        Err(status) => return Poll::Ready(Some(Ok(self.end(&status)))),
                    },
                    // The client has closed its side. Its watchers still get events.
                    Poll::Ready(Ok(None)) => {
                        self.reads_requests = false;
                        continue;
                    }
                    Poll::Ready(Err(status)) => return Poll::Ready(Some(Ok(self.end(&status)))),
                    Poll::Pending => {}
                }
            }

            // Send the queued responses. If there are none, the outbox wakes this task when a feed adds one.
            let this = &mut *self;
            let Poll::Ready(taken) = this.stream.outbox.poll_take(cx, &mut this.frames) else { return Poll::Pending };
            this.encode_frames();
            match taken {
                // The outbox was held, and is empty now.
                DrainState::AllSendDrained => this.stream.resume(&this.feeds),
                // `Stream::fail` has closed the outbox. Its error follows the last response.
                DrainState::Closed if this.unsent.is_empty() => {
                    let status = this.stream.failed.borrow_mut().take().unwrap_or_else(|| Error::Stopped.into());
                    return Poll::Ready(Some(Ok(this.end(&status))));
                }
                DrainState::All | DrainState::Closed => {}
            }
        }
        Poll::Ready(None)
    }
}

impl Drop for WatchBody {
    fn drop(&mut self) {
        self.feeds.remove_stream(&self.stream);
        // The stream and its watchers refer to each other, so both lists must be emptied to free them.
        self.stream.paused.take();
        self.stream.watchers.take().values().for_each(|watcher| self.feeds.cancel_watcher(watcher));
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use conclave_wire::mvccpb::{Event, KeyValue};
    use tokio::task::LocalSet;

    use super::*;
    use crate::proxy::{Client, Endpoints, Upstream, feeds::Feed};

    fn account() -> Rc<Account> {
        Client::proxy_itself().new_account()
    }

    /// The feeds have no member, and their tasks never run. A test passes a member's responses to `deliver` itself.
    fn feeds_without_members() -> Rc<Feeds> {
        let upstream = Upstream::new(Endpoints::default(), None, None);
        Rc::new(Feeds::new(Rc::new(upstream), Namespace::default()))
    }

    fn open_stream(feeds: &Rc<Feeds>) -> WatchBody {
        let requests = Incoming::from(transport::Body::empty());
        WatchBody::new(Rc::clone(feeds), Namespace::default(), CallerKey::default(), requests, None, account())
    }

    /// Creates the watcher with ID 1, and returns its feed.
    fn watch_from(body: &mut WatchBody, start_revision: i64) -> Rc<Feed> {
        body.create(pb::WatchCreateRequest { watch_id: 1, start_revision, ..Default::default() });
        let watcher = Rc::clone(&body.stream.watchers.borrow()[&1]);
        watcher.feed.borrow().upgrade().expect("a new watcher has a feed")
    }

    /// Cancels the watcher with ID 1, and returns the revision in the reply.
    fn cancel(body: &mut WatchBody) -> i64 {
        let request_union = Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }));
        assert!(body.handle_request(pb::WatchRequest { request_union }.encode_to_vec().into()).is_ok());

        let mut frames = Vec::new();
        let _ = body.stream.outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut frames);
        let reply = pb::WatchResponse::decode(frames.last().expect("a reply").body.clone()).expect("a valid reply");
        assert!(reply.canceled);
        reply.header.expect("a header").revision
    }

    fn response_at(revision: i64) -> pb::WatchResponse {
        pb::WatchResponse { header: Some(pb::ResponseHeader { revision, ..Default::default() }), ..Default::default() }
    }

    fn event_at(revision: i64) -> pb::WatchResponse {
        let kv = Some(KeyValue { mod_revision: revision, ..Default::default() });
        pb::WatchResponse { events: vec![Event { kv, ..Default::default() }], ..response_at(revision) }
    }

    #[test]
    fn a_cancel_reply_has_the_revision_that_the_watcher_reached() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let feeds = feeds_without_members();
        let mut body = open_stream(&feeds);

        let feed = watch_from(&mut body, 0);
        feeds.deliver(&feed, pb::WatchResponse { created: true, ..response_at(5) });
        feeds.deliver(&feed, event_at(9));
        assert_eq!(cancel(&mut body), 9);

        for (start_revision, expected) in [(0, 0), (i64::MIN, 0), (3, 2), (100, 9)] {
            watch_from(&mut body, start_revision);
            assert_eq!(cancel(&mut body), expected, "from revision {start_revision}");
        }
    }

    /// Creates a watcher that the member confirms at revision 5, and returns its feed.
    fn confirmed_watch(body: &mut WatchBody, watch_id: i64, start_revision: i64) -> Rc<Feed> {
        body.create(pb::WatchCreateRequest { watch_id, start_revision, progress_notify: true, ..Default::default() });
        let feed = body.stream.watchers.borrow()[&watch_id].feed.borrow().upgrade().expect("a new watcher has a feed");
        body.feeds.deliver(&feed, pb::WatchResponse { created: true, ..response_at(5) });
        feed
    }

    /// Empties the outbox, and returns the watch ID and revision of each progress notification.
    fn take_progress(body: &WatchBody) -> Vec<(i64, i64)> {
        let mut frames = Vec::new();
        let _ = body.stream.outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut frames);
        let progress = |frame: Frame| {
            let response = pb::WatchResponse::decode(frame.body.clone()).expect("a valid response");
            (response.events.is_empty() && !response.created).then_some((frame.watch_id, response.header?.revision))
        };
        frames.into_iter().filter_map(progress).collect()
    }

    #[test]
    fn requested_progress_is_neither_ahead_of_a_watcher_nor_behind_its_events() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let feeds = feeds_without_members();
        let mut body = open_stream(&feeds);

        let busy = confirmed_watch(&mut body, 1, 0);
        feeds.deliver(&busy, event_at(9));
        assert!(body.stream.try_queue_progress(&feeds, 5));
        assert_eq!(take_progress(&body), [(NO_WATCH_ID, 9)]);

        let catching_up = confirmed_watch(&mut body, 2, 3);
        assert!(!body.stream.try_queue_progress(&feeds, 9));

        feeds.deliver(&catching_up, event_at(9));
        feeds.deliver(&busy, event_at(11));
        assert!(body.stream.try_queue_progress(&feeds, 9));
        assert_eq!(take_progress(&body), [(1, 11), (2, 9)]);

        let _in_future = confirmed_watch(&mut body, 3, 100);
        assert!(!body.stream.try_queue_progress(&feeds, 9));
    }

    #[tokio::test]
    async fn a_progress_request_learns_whether_the_cluster_has_reached_a_future_start() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let feeds = feeds_without_members();
        let mut body = open_stream(&feeds);
        let feed = confirmed_watch(&mut body, 1, 10);

        for (member_revision, expected) in [(7, vec![]), (12, vec![(NO_WATCH_ID, 12)])] {
            let mut request = Box::pin(Rc::clone(&body.stream).send_progress(Rc::clone(&feeds)));
            assert!(futures::FutureExt::now_or_never(&mut request).is_none(), "the feed must be asked");
            feeds.deliver(&feed, pb::WatchResponse { watch_id: NO_WATCH_ID, ..response_at(member_revision) });
            assert!(futures::FutureExt::now_or_never(request).is_some());
            assert_eq!(take_progress(&body), expected);
        }
    }

    #[test]
    fn periodic_progress_skips_a_watcher_that_is_ahead_of_its_feed() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let feeds = feeds_without_members();
        let mut body = open_stream(&feeds);
        let feed = confirmed_watch(&mut body, 1, 0);
        body.stream.watchers.borrow()[&1].next_revision.set(13);

        feeds.deliver(&feed, response_at(11));
        feeds.deliver(&feed, response_at(12));
        assert_eq!(take_progress(&body), [(1, 12)]);
    }

    #[test]
    fn a_shutdown_ends_streams_that_have_no_main_feed() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let feeds = feeds_without_members();
        let without_watchers = open_stream(&feeds);
        let mut catching_up = open_stream(&feeds);
        watch_from(&mut catching_up, 1);

        feeds.stop();
        let opened_late = open_stream(&feeds);
        for mut body in [without_watchers, catching_up, opened_late] {
            let polled = http_body::Body::poll_frame(Pin::new(&mut body), &mut Context::from_waker(Waker::noop()));
            assert!(matches!(polled, Poll::Ready(Some(Ok(frame))) if frame.is_trailers()));
        }
    }

    #[test]
    fn a_feed_without_watchers_ignores_events() {
        let tasks = LocalSet::new();
        let _entered = tasks.enter();
        let feeds = feeds_without_members();
        let mut body = open_stream(&feeds);
        let feed = watch_from(&mut body, 1);
        cancel(&mut body);

        feeds.deliver(&feed, event_at(2));
        assert_eq!(feeds.shared_events.get(), 0);
    }

    #[tokio::test]
    async fn a_progress_request_ends_unanswered_while_a_watcher_is_paused() {
        let stream = Rc::new(Stream::new(account()));
        let options = FeedOptions {
            key: Bytes::from_static(b"key"),
            end: Bytes::new(),
            prev_kv: false,
            filters: Vec::new(),
            require_leader: false,
            only_for: None,
        };
        let watcher = Rc::new(Watcher {
            id: 1,
            options,
            caller: CallerKey::default(),
            progress_notify: false,
            stream: Rc::clone(&stream),
            next_revision: Cell::new(2),
            created: Cell::new(true),
            closed: Cell::new(false),
            feed: RefCell::default(),
        });
        stream.watchers.borrow_mut().insert(1, Rc::clone(&watcher));
        stream.pause(watcher);

        stream.awaits_progress.set(true);
        Rc::clone(&stream).send_progress(feeds_without_members()).await;
        assert!(!stream.awaits_progress.get());
        assert!(stream.outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut Vec::new()).is_pending());

        // The stream and its watcher refer to each other.
        stream.paused.take();
        stream.watchers.take();
    }

    #[test]
    fn responses_that_overflow_the_outbox_arrive_in_order() {
        let stream = Stream::new(account());
        let mut reported = Vec::new();
        let response = pb::WatchResponse { cancel_reason: "x".repeat(OUTBOX_BYTES / 3), ..Default::default() };
        (0..12).for_each(|id| stream.queue_response(id, &response));
        let all_fit = [(); 12].map(|()| {
            let _ = stream.outbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut reported);
            stream.outbox.release();
            stream.flush_pending()
        });
        assert!(!all_fit[0] && all_fit[11]);
        assert!(reported.iter().map(|frame| frame.watch_id).eq(0..12));
    }
}

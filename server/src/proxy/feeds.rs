//! Coalesces client watchers onto upstream watchers.
//!
//! A *feed* is one watcher on a member. Each client watcher starts with its own feed, using its caller's credentials,
//! so that the member authorizes it and sets its start revision. A feed is *synced* once it has no more history to
//! catch up on. The first synced feed of a range becomes the *main* feed, and the watchers of other synced feeds move
//! to it. In steady state, each range therefore has one upstream watcher.
//!
//! A move must neither lose nor repeat events. Suppose that the main feed has delivered everything up to revision 10. A
//! watcher whose own feed is at 8 cannot move yet, because it would miss 9 and 10. A watcher at 12 moves at once, and
//! skips 11 and 12 when the main feed delivers them.
//!
//! Events go to the *outbox* of the client's stream, a bounded queue. If that is full, the watcher is *paused*: it
//! leaves its feed, and gets a new feed once the client has emptied the outbox.
//!
//! If a member fails, the feed resumes on another after its last delivered revision. It requests progress periodically,
//! so that a compaction does not cancel a feed on an idle range.
//!
//! Responses are encoded with `watch_id: 0`, which protobuf omits, so that watchers can share the bytes. The client's
//! stream adds each watcher's own ID when it sends them.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_api::Status;
use conclave_state::error::{Code, Error};
use conclave_wire::{
    etcdserverpb::{self as pb, watch_request::RequestUnion},
    mvccpb::Event,
};
use futures::StreamExt;
use prost::Message;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc, watch},
    task::AbortHandle,
    time::{MissedTickBehavior, interval, sleep},
};

use super::{
    caller::CallerKey,
    namespace::Namespace,
    stream::Stream,
    upstream::{Upstream, UpstreamBody},
};
use crate::transport;

pub(super) const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
/// Maximum response size. A revision is never split, and a transaction may hold many values.
const MAX_RESPONSE_BYTES: usize = 1 << 30;
/// Maximum watchers across all clients.
const MAX_WATCHERS: usize = 1_000_000;
/// Maximum feeds that catch up at a time; others wait.
const MAX_CATCH_UP_FEEDS: usize = 1_024;
/// How often a feed requests progress until it becomes the main feed or merges into it.
const CATCH_UP_PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How often a main feed requests progress.
const MAIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
/// Backoff after a member was unreachable or rejected a feed.
const BACKOFF: std::ops::RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(1);

/// The options that must match for watchers to share a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FeedOptions {
    pub(super) key: Bytes,
    pub(super) end: Bytes,
    pub(super) prev_kv: bool,
    pub(super) filters: Vec<i32>,
    pub(super) require_leader: bool,
    /// Set for a caller with a token. On another caller's feed, its watcher would outlive its access.
    pub(super) only_for: Option<Box<CallerKey>>,
}

/// A watcher of a client.
pub(super) struct Watcher {
    pub(super) id: i64,
    pub(super) options: FeedOptions,
    pub(super) caller: CallerKey,
    pub(super) progress_notify: bool,
    pub(super) stream: Rc<Stream>,
    /// The watcher needs no revision before this one. It is 0 until a member supplies the start revision.
    ///
    /// Delivering events advances only the feed's `next_revision`, so the watcher's position is the larger of the two.
    pub(super) next_revision: Cell<i64>,
    /// The `created` response was sent.
    pub(super) created: Cell<bool>,
    /// `cancel_watcher` has run, so the watcher no longer counts in `watcher_count` or in a feed's `active_count`.
    pub(super) closed: Cell<bool>,
    /// Points to no feed while the watcher is paused because its client reads too slowly.
    pub(super) feed: RefCell<Weak<Feed>>,
}

/// One watcher on a member, and the client watchers that it serves.
pub(super) struct Feed {
    options: FeedOptions,
    /// The first revision that the feed has not delivered. Until the watch is created, 0 means "from now on".
    next_revision: Cell<i64>,
    /// The revision that the member last reported.
    member_revision: Cell<i64>,
    /// The feed has caught up with the member. Each reconnection decides this anew. It matters only for merging and for
    /// becoming the main feed, so a main feed keeps that role while it catches up again.
    synced: Cell<bool>,
    /// A canceled watcher stays listed until `record_departure` prunes the list, so filter by `delivers_to`.
    watchers: RefCell<Vec<Rc<Watcher>>>,
    /// The number of `watchers` that this feed still delivers to.
    active_count: Cell<usize>,
    /// Sends on the current upstream stream.
    requests: RefCell<Option<mpsc::Sender<Bytes>>>,
    /// The revision of the last progress notification. Each one wakes the receivers, even if it repeats the revision.
    progress: watch::Sender<i64>,
    task: RefCell<Option<AbortHandle>>,
}

/// How an upstream watch ended.
enum Ended {
    /// All watchers have moved to the main feed or were paused.
    Unused,
    Canceled(pb::WatchResponse),
    /// The stream failed or closed, with its error if there was one.
    Broken(Option<Status>),
}

pub(super) struct Feeds {
    upstream: Rc<Upstream>,
    namespace: Namespace,
    main: RefCell<HashMap<FeedOptions, Rc<Feed>>>,
    /// A feed holds a permit from its start until it is synced or ends.
    catch_up_permits: Semaphore,
    watcher_count: Cell<usize>,
    /// The highest revision that a member has reported to any feed.
    cluster_revision: Cell<i64>,
    /// All open client streams, by their address in memory. A shutdown cannot find them through the feeds, because a
    /// stream may have no watcher, or only watchers that are paused or still catching up.
    streams: RefCell<HashMap<usize, Rc<Stream>>>,
    is_stopped: Cell<bool>,
    /// The number of upstream responses saved by coalescing.
    pub(super) shared_events: Cell<u64>,
}

impl Feeds {
    pub(super) fn new(upstream: Rc<Upstream>, namespace: Namespace) -> Self {
        let main = RefCell::default();
        let catch_up_permits = Semaphore::new(MAX_CATCH_UP_FEEDS);
        Self {
            upstream,
            namespace,
            main,
            catch_up_permits,
            watcher_count: Cell::new(0),
            cluster_revision: Cell::new(0),
            streams: RefCell::default(),
            is_stopped: Cell::new(false),
            shared_events: Cell::new(0),
        }
    }

    /// Returns the number of watchers served by another watcher's feed.
    pub(super) fn coalesced_watchers(&self) -> usize {
        self.main.borrow().values().map(|feed| feed.active_count.get().saturating_sub(1)).sum()
    }

    /// # Errors
    /// Fails if there are too many watchers.
    pub(super) fn start_watcher(self: &Rc<Self>, watcher: Rc<Watcher>) -> Result<(), Error> {
        if self.watcher_count.get() >= MAX_WATCHERS {
            return Err(Error::RequestTooManyRequests);
        }
        self.watcher_count.set(self.watcher_count.get() + 1);
        self.start_feed(watcher);
        Ok(())
    }

    /// Gives the watcher a feed of its own.
    pub(super) fn start_feed(self: &Rc<Self>, watcher: Rc<Watcher>) {
        let feed = Rc::new(Feed {
            options: watcher.options.clone(),
            next_revision: Cell::new(watcher.next_revision.get()),
            member_revision: Cell::new(0),
            synced: Cell::new(false),
            watchers: RefCell::default(),
            active_count: Cell::new(0),
            requests: RefCell::default(),
            progress: watch::Sender::new(0),
            task: RefCell::default(),
        });
        feed.add_watcher(watcher);
        let task = tokio::task::spawn_local(Rc::clone(self).run(Rc::clone(&feed)));
        *feed.task.borrow_mut() = Some(task.abort_handle());
    }

    /// Fails client streams on shutdown, so that clients move to another proxy.
    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
        for stream in self.streams.borrow().values() {
            stream.fail(&Error::Stopped.into());
        }
    }

    /// Registers a new client stream for [`Self::stop`], or fails it if the proxy is already stopping.
    pub(super) fn add_stream(&self, stream: &Rc<Stream>) {
        if self.is_stopped.get() {
            stream.fail(&Error::Stopped.into());
        } else {
            self.streams.borrow_mut().insert(Rc::as_ptr(stream).addr(), Rc::clone(stream));
        }
    }

    pub(super) fn remove_stream(&self, stream: &Rc<Stream>) {
        self.streams.borrow_mut().remove(&Rc::as_ptr(stream).addr());
    }

    /// Returns the revision up to which the watcher has been given its events, or 0 if that is not known yet.
    pub(super) fn revision_reached(&self, watcher: &Watcher) -> i64 {
        let feed_position = watcher.feed.borrow().upgrade().map_or(0, |feed| feed.next_revision.get());
        let next_revision = watcher.next_revision.get().max(feed_position);
        // The client chose the start revision, which may be negative or in the future.
        next_revision.saturating_sub(1).clamp(0, self.cluster_revision.get())
    }

    /// Whether the watcher skips revisions that the cluster has not reached. That is known only once it is created.
    pub(super) fn starts_in_future(&self, watcher: &Watcher) -> bool {
        watcher.created.get() && watcher.next_revision.get() > self.cluster_revision.get() + 1
    }

    /// Cancels a watcher.
    pub(super) fn cancel_watcher(&self, watcher: &Watcher) {
        if !watcher.closed.get() {
            watcher.closed.set(true);
            self.watcher_count.set(self.watcher_count.get() - 1);
            if let Some(feed) = watcher.feed.borrow().upgrade() {
                self.record_departure(&feed);
            }
        }
    }

    /// Records that a watcher has left the feed, and stops the feed if that was the last one.
    fn record_departure(&self, feed: &Rc<Feed>) {
        feed.active_count.set(feed.active_count.get() - 1);
        if feed.active_count.get() == 0 {
            self.remove_if_main(feed);
            if let Some(task) = feed.task.take() {
                task.abort();
            }
        } else if feed.watchers.borrow().len() > 2 * feed.active_count.get() {
            // Pruning only when most entries are stale avoids a scan for every cancellation.
            feed.watchers.borrow_mut().retain(|watcher| feed.delivers_to(watcher));
        }
    }

    fn is_main(&self, feed: &Rc<Feed>) -> bool {
        self.main.borrow().get(&feed.options).is_some_and(|main| Rc::ptr_eq(main, feed))
    }

    fn remove_if_main(&self, feed: &Rc<Feed>) {
        if self.is_main(feed) {
            self.main.borrow_mut().remove(&feed.options);
        }
    }

    /// Keeps the feed open on some member for as long as it has watchers. It uses the first watcher's credentials.
    async fn run(self: Rc<Self>, feed: Rc<Feed>) {
        let mut backoff = Duration::ZERO;
        let mut permit = self.catch_up_permits.acquire().await.ok();
        while let Some(first) = feed.first_watcher() {
            let started = Instant::now();
            // Boxed to keep tasks small while they wait for a permit.
            match Box::pin(self.watch_upstream(&feed, &first.caller, &mut permit)).await {
                // There is no entry in `main` to remove: a merged feed never had one, and `record_departure` has
                // removed that of a feed whose last watcher was paused.
                Ended::Unused => return,
                // The member may still count watchers that the proxy has just canceled.
                Ended::Canceled(response) if response.cancel_reason == Error::RequestTooManyRequests.text() => {
                    backoff = next_backoff(backoff, started.elapsed());
                    sleep(backoff).await;
                }
                // A cancellation is final for the client, but it logs in again when it reopens a broken stream.
                Ended::Canceled(response)
                    if is_stale_token(&response.cancel_reason)
                        && (first.created.get() || first.stream.could_get_new_token()) =>
                {
                    first.stream.fail(&STALE_TOKEN);
                    self.cancel_watcher(&first);
                }
                Ended::Canceled(response) => self.handle_cancellation(&feed, &first, &response),
                // All watchers of a feed have the same credentials, and only their clients can log in again.
                Ended::Broken(Some(status)) if status == Error::LoginOutdated.into() => {
                    self.fail_streams(&feed, &status)
                }
                // Only the watcher whose credentials were used fails. The next round uses another one's.
                Ended::Broken(Some(status)) if is_caller_error(&status) => {
                    first.stream.fail(&status);
                    self.cancel_watcher(&first);
                }
                Ended::Broken(Some(status)) if feed.options.require_leader && status == Error::NoLeader.into() => {
                    self.fail_streams(&feed, &status);
                }
                Ended::Broken(_) => {
                    backoff = next_backoff(backoff, started.elapsed());
                    sleep(backoff).await;
                }
            }
        }
        self.remove_if_main(&feed);
    }

    /// Ends the stream of each watcher of `feed`.
    fn fail_streams(&self, feed: &Rc<Feed>, status: &Status) {
        for watcher in feed.active_watchers() {
            watcher.stream.fail(status);
            self.cancel_watcher(&watcher);
        }
    }

    /// Handles an upstream cancellation. A compaction cancels all watchers that need compacted revisions; any other
    /// cause cancels only `first`, the watcher whose credentials were used.
    fn handle_cancellation(&self, feed: &Rc<Feed>, first: &Rc<Watcher>, response: &pb::WatchResponse) {
        let compacted = response.compact_revision;
        let affected = |watcher: &Rc<Watcher>| match compacted {
            0 => Rc::ptr_eq(watcher, first),
            _ => feed.next_revision_for(watcher) < compacted,
        };
        let canceled: Vec<_> = feed
            .watchers
            .borrow()
            .iter()
            .filter(|watcher| feed.delivers_to(watcher) && affected(watcher))
            .cloned()
            .collect();
        for watcher in canceled {
            // A client that still waits for `created` gets it in the same response.
            let created = !watcher.created.get();
            watcher.created.set(true);
            watcher.stream.queue_response(watcher.id, &pb::WatchResponse { watch_id: 0, created, ..response.clone() });
            watcher.stream.remove_watcher(watcher.id);
            self.cancel_watcher(&watcher);
        }
        // The remaining watchers need nothing before `compacted`, so the feed can resume there without losing events.
        feed.next_revision.set(feed.next_revision.get().max(compacted));
    }

    /// Opens the watch on a member and delivers its responses. After each response, a synced feed gives up its
    /// catch-up `permit`, and may merge into the main feed or become it.
    async fn watch_upstream<'a>(
        &'a self,
        feed: &Rc<Feed>,
        caller: &CallerKey,
        permit: &mut Option<SemaphorePermit<'a>>,
    ) -> Ended {
        let (requests, request_rx) = mpsc::channel(4);
        let create = pb::WatchCreateRequest {
            key: feed.options.key.clone(),
            range_end: feed.options.end.clone(),
            start_revision: feed.next_revision.get(),
            progress_notify: true,
            filters: feed.options.filters.clone(),
            prev_kv: feed.options.prev_kv,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let _ = requests.try_send(transport::framed(&request));
        *feed.requests.borrow_mut() = Some(requests);
        let body = UpstreamBody::Streaming(request_rx);
        let account = self.upstream.own_account();
        let mut messages = match self.upstream.send(WATCH_PATH, &caller.headers(), body, account).await {
            Ok(response) => response.into_body().messages(MAX_RESPONSE_BYTES),
            Err(status) => return Ended::Broken(Some(status)),
        };

        let mut catch_up_ticker = interval(CATCH_UP_PROGRESS_INTERVAL);
        let mut main_ticker = interval(MAIN_PROGRESS_INTERVAL);
        catch_up_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        main_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_main = self.is_main(feed);
            if feed.synced.get() {
                *permit = None;
            }
            // A feed can merge only after a response. A non-main feed therefore asks for progress often, so that it
            // also merges while its range has no events.
            let message = tokio::select! {
                message = messages.next() => message,
                _ = catch_up_ticker.tick(), if !is_main => { feed.request_progress(); continue }
                _ = main_ticker.tick(), if is_main => { feed.request_progress(); continue }
            };

            let response = match message {
                Some(Ok(message)) => pb::WatchResponse::decode(message),
                None => return Ended::Broken(None),
                Some(Err(status)) => return Ended::Broken(Some(status)),
            };
            let Ok(response) = response else { return Ended::Broken(None) };
            if response.canceled {
                return Ended::Canceled(response);
            }
            self.deliver(feed, response);
            // Delivery may have paused the last watcher. That aborts this task, but only once it has to wait, so it
            // would first go on to handle all the responses that have already arrived.
            if feed.active_count.get() == 0 {
                return Ended::Unused;
            }
            if let Some(main) = self.merge_target(feed) {
                feed.move_watchers_to(&main);
                return Ended::Unused;
            }
            if self.may_become_main(feed) {
                self.main.borrow_mut().insert(feed.options.clone(), Rc::clone(feed));
            }
        }
    }

    /// Handles one of the three kinds of response: creation, progress or events.
    pub(super) fn deliver(&self, feed: &Rc<Feed>, mut response: pb::WatchResponse) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        feed.member_revision.set(revision);
        self.cluster_revision.set(self.cluster_revision.get().max(revision));
        if response.created {
            feed.handle_creation(revision, &response);
        } else if response.events.is_empty() {
            feed.handle_progress(revision, response);
        } else {
            self.namespace.strip_events(&mut response.events);
            response.watch_id = 0;
            self.deliver_events(feed, &response);
        }
    }

    /// Queues the events for each watcher, pauses the watchers whose outbox is full, and advances the feed.
    fn deliver_events(&self, feed: &Rc<Feed>, response: &pb::WatchResponse) {
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let first_revision = response.events.first().map_or(0, revision);
        let last_revision = response.events.last().map_or(0, revision);
        let shared_body = Bytes::from(response.encode_to_vec());
        let watchers = feed.active_watchers();
        self.shared_events.set(self.shared_events.get() + watchers.len().saturating_sub(1) as u64);
        let served_before = feed.active_count.get();

        for watcher in watchers {
            let next = watcher.next_revision.get();
            let body = if next <= first_revision {
                shared_body.clone()
            } else {
                // The watcher joined from a feed that was ahead of this one, so it must skip the events that it has.
                let events: Vec<_> = response.events.iter().filter(|event| revision(event) >= next).cloned().collect();
                if events.is_empty() {
                    continue;
                }
                pb::WatchResponse { events, ..response.clone() }.encode_to_vec().into()
            };
            let is_queued = watcher.stream.push(watcher.id, body);
            if is_queued {
                watcher.stream.record_sent(last_revision);
            } else {
                // The watcher resumes with its own feed once its client has drained the outbox. This feed advances only
                // after the loop, so the saved position still includes the events that were just refused.
                watcher.next_revision.set(next.max(feed.next_revision.get()));
                *watcher.feed.borrow_mut() = Weak::new();
                watcher.stream.pause(Rc::clone(&watcher));
                self.record_departure(feed);
            }
        }

        // A paused watcher may return to this feed. If it were still listed, it would then get every event twice.
        if feed.active_count.get() < served_before {
            feed.watchers.borrow_mut().retain(|watcher| feed.delivers_to(watcher));
        }
        feed.next_revision.set(last_revision + 1);
    }

    /// Returns the main feed, if the watchers of `feed` can move to it now.
    fn merge_target(&self, feed: &Rc<Feed>) -> Option<Rc<Feed>> {
        if !feed.synced.get() {
            return None;
        }
        let main = self.main.borrow().get(&feed.options).cloned()?;
        // The watchers would miss the revisions that the main feed has delivered and this feed has not.
        let is_behind_main = feed.next_revision.get() < main.next_revision.get();
        if Rc::ptr_eq(&main, feed) || is_behind_main { None } else { Some(main) }
    }

    fn may_become_main(&self, feed: &Feed) -> bool {
        if !feed.synced.get() || self.main.borrow().contains_key(&feed.options) {
            return false;
        }
        // A main feed that starts at a future revision would keep others from joining.
        let starts_in_future = feed.next_revision.get() > feed.member_revision.get() + 1;
        !starts_in_future
    }
}

/// Returns how long a feed waits after a failed attempt.
///
/// The wait doubles while attempts fail quickly. It starts over after an attempt that outlasted the longest wait, so
/// that an outage long ago does not slow the feed's next move to another member.
fn next_backoff(previous: Duration, attempt_lasted: Duration) -> Duration {
    let (shortest, longest) = BACKOFF.into_inner();
    if attempt_lasted > longest { shortest } else { (previous * 2).clamp(shortest, longest) }
}

const STALE_TOKEN: Status =
    Status::new(Code::Unavailable, "conclave: the proxy cannot resume a watch with its old token; open it again");

/// Returns whether a member refused a watch for a reason that a new login removes.
fn is_stale_token(cancel_reason: &str) -> bool {
    [Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty]
        .iter()
        .any(|error| cancel_reason.ends_with(error.text()))
}

/// Returns whether the error concerns the caller, so that any member would return it.
fn is_caller_error(status: &Status) -> bool {
    matches!(status.code, Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument)
}

impl Feed {
    fn add_watcher(self: &Rc<Self>, watcher: Rc<Watcher>) {
        *watcher.feed.borrow_mut() = Rc::downgrade(self);
        self.active_count.set(self.active_count.get() + 1);
        self.watchers.borrow_mut().push(watcher);
    }

    /// Records that the member created the watch at `revision`, and tells the watchers that still wait for that.
    fn handle_creation(self: &Rc<Self>, revision: i64, response: &pb::WatchResponse) {
        // A watch that starts now or in the future has no history to catch up on. One that starts in the past is
        // synced at its first progress notification.
        let start = self.next_revision.get();
        let starts_now = start == 0;
        self.synced.set(starts_now || start > revision);
        self.next_revision.set(if starts_now { revision + 1 } else { start });

        for watcher in self.active_watchers().into_iter().filter(|watcher| !watcher.created.get()) {
            watcher.created.set(true);
            watcher.next_revision.set(self.next_revision.get());
            watcher.stream.queue_response(watcher.id, &pb::WatchResponse { watch_id: 0, ..response.clone() });
        }
    }

    /// Records that the member has sent all events up to `revision`, and forwards its periodic notifications.
    fn handle_progress(self: &Rc<Self>, revision: i64, mut response: pb::WatchResponse) {
        self.synced.set(true);
        self.next_revision.set(self.next_revision.get().max(revision + 1));
        self.progress.send_replace(revision);

        // The answer to `request_progress` has ID -1.
        let is_periodic = response.watch_id >= 0;
        if is_periodic {
            response.watch_id = 0;
            let body = Bytes::from(response.encode_to_vec());
            for watcher in self.active_watchers().into_iter().filter(|watcher| watcher.progress_notify) {
                // A watcher that joined from a feed that was ahead would resume too early from this revision.
                let is_ahead = self.next_revision_for(&watcher) > revision + 1;
                // If the outbox is full, the notification is dropped: a lagging watcher needs none.
                if !is_ahead && watcher.stream.push(watcher.id, body.clone()) {
                    watcher.stream.record_sent(revision);
                }
            }
        }
    }

    fn move_watchers_to(self: &Rc<Self>, main: &Rc<Self>) {
        for watcher in self.active_watchers() {
            watcher.next_revision.set(self.next_revision_for(&watcher));
            main.add_watcher(watcher);
        }
        self.watchers.take();
    }

    /// Returns the first revision that a watcher of this feed still needs.
    fn next_revision_for(&self, watcher: &Watcher) -> i64 {
        watcher.next_revision.get().max(self.next_revision.get())
    }

    fn delivers_to(self: &Rc<Self>, watcher: &Watcher) -> bool {
        !watcher.closed.get() && watcher.feed.borrow().as_ptr() == Rc::as_ptr(self)
    }

    fn active_watchers(self: &Rc<Self>) -> Vec<Rc<Watcher>> {
        self.watchers.borrow().iter().filter(|watcher| self.delivers_to(watcher)).cloned().collect()
    }

    fn first_watcher(self: &Rc<Self>) -> Option<Rc<Watcher>> {
        self.watchers.borrow().iter().find(|watcher| self.delivers_to(watcher)).cloned()
    }

    fn request_progress(&self) {
        let request =
            pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) };
        if let Some(requests) = &*self.requests.borrow() {
            // If the channel is full, a progress request is already queued.
            let _ = requests.try_send(transport::framed(&request));
        }
    }

    /// Requests progress and returns a revision up to which all events were delivered. Never completes if another feed
    /// takes over.
    pub(super) async fn delivered_up_to(&self) -> i64 {
        let mut progress = self.progress.subscribe();
        progress.mark_unchanged();
        self.request_progress();
        // The sender lives as long as this feed.
        let _ = progress.changed().await;
        *progress.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_grows_and_starts_over_after_a_lasting_watch() {
        let mut backoff = Duration::ZERO;
        for expected_ms in [50, 100, 200, 400, 800, 1_000, 1_000] {
            backoff = next_backoff(backoff, Duration::ZERO);
            assert_eq!(backoff, Duration::from_millis(expected_ms));
        }
        assert_eq!(next_backoff(backoff, Duration::from_secs(30)), Duration::from_millis(50));
    }
}

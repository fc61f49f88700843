//! Watches that survive reconnections and deliver each change exactly once.
//!
//! When a stream ends, the watcher opens another at the first revision that it has not delivered. That is correct only
//! if the cluster was not restored or replaced in between. So the watcher remembers its last event, and checks with one
//! read that the cluster still has it before it uses the new stream (`continuity`).

mod continuity;

use conclave_proto::{
    conclave::v1 as native,
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tonic::{Code, Status};

use crate::{
    Client, Error, EventType, Keys,
    call::{AttemptOutcome, classify, messages},
    router::MonitoredStream,
};
use continuity::Observed;

/// The events up to a revision. If there are none, it is a progress notification.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub events: Vec<Event>,
    pub revision: i64,
}

/// Watches one or more ranges. Dropping it cancels the watch.
pub struct Watcher {
    client: Client,
    keys: Keys,
    extra_ranges: Vec<Keys>,
    keys_only: bool,
    /// The request without its range and revision.
    options: WatchCreateRequest,
    /// The next revision to deliver, or 0 to start from now.
    next_revision: i64,
    stream: Option<Stream>,
    fail_on_disconnect: bool,
    /// What earlier streams delivered, to detect a cluster that was restored or replaced.
    observed: Option<Observed>,
}

debug_fields!(Watcher { keys: keys, next_revision: next_revision });

/// The request sender for etcd's or Conclave's watch service.
enum RequestSender {
    Etcd(mpsc::Sender<WatchRequest>),
    Native(mpsc::Sender<native::WatchRequest>),
}

impl RequestSender {
    /// Asks for an invalid watch, which every server rejects at once. A request for progress would get no response while
    /// the watcher waits for its first revision.
    fn ping(&self) {
        let watch =
            WatchCreateRequest { key: "b".into(), range_end: "a".into(), start_revision: -1, ..Default::default() };
        match self {
            Self::Etcd(requests) => {
                let _ = requests.try_send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) });
            }
            Self::Native(requests) => {
                let create = native::WatchCreate { watch: Some(watch), ..Default::default() };
                let request = Some(native::watch_request::Request::Create(create));
                let _ = requests.try_send(native::WatchRequest { request });
            }
        }
    }
}

struct Stream {
    requests: RequestSender,
    responses: MonitoredStream<WatchResponse>,
    /// Whether the server is known to have the history that earlier streams delivered.
    is_checked: bool,
    /// Whether the server has confirmed the watch.
    is_created: bool,
}

impl Client {
    /// Watches a range from `revision`. Use the revision of a [`Listing`](crate::Listing) + 1 to leave no gap. With 0, the
    /// watch begins when [`Watcher::start`] or the first [`Watcher::next`] is awaited.
    #[must_use]
    pub fn watch(&self, keys: Keys, revision: i64) -> Watcher {
        Watcher {
            client: self.clone(),
            keys,
            extra_ranges: Vec::new(),
            keys_only: false,
            options: WatchCreateRequest::default(),
            next_revision: revision.max(0),
            stream: None,
            fail_on_disconnect: false,
            observed: None,
        }
    }
}

impl Watcher {
    /// Adds a range. A revision's events in all ranges arrive together, without duplicates. Call it before the first
    /// [`next`](Self::next). Requires Conclave; other servers return "unimplemented".
    #[must_use]
    pub fn and(mut self, keys: Keys) -> Self {
        self.extra_ranges.push(keys);
        self
    }

    /// Omits values from events. Requires Conclave, like [`and`](Self::and).
    #[must_use]
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Includes each key's previous value in [`Event::prev_kv`], unless that value was compacted.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.options.prev_kv = true;
        self
    }

    /// Delivers only events of one type. The server filters out the others.
    #[must_use]
    pub fn only(mut self, kind: EventType) -> Self {
        let filter = match kind {
            EventType::Put => FilterType::Nodelete,
            EventType::Delete => FilterType::Noput,
        };
        self.options.filters = vec![filter.into()];
        self
    }

    /// Delivers empty [`Changes`] while the range is idle, at the server's `--watch-progress-notify-interval`. They advance
    /// the revision from which the watcher resumes, so that compaction is less likely to overtake it.
    #[must_use]
    pub fn with_progress(mut self) -> Self {
        self.options.progress_notify = true;
        self
    }

    /// Makes [`next`](Self::next) return [`Error::Unreachable`] each time the stream ends, instead of reconnecting
    /// silently. Use it to validate your own state after an interruption. The following call reconnects.
    #[must_use]
    pub fn fail_on_disconnect(mut self) -> Self {
        self.fail_on_disconnect = true;
        self
    }

    /// Declares that the caller has read the range at the revision before the first watched one, so that even the first
    /// connection detects a cluster that was restored or replaced.
    pub(crate) fn detect_restore_since_listing(mut self) -> Self {
        self.observed = Some(Observed::at(self.next_revision - 1));
        self
    }

    /// Waits until the member has created the watch, so that it delivers every later write.
    ///
    /// # Errors
    /// Same as [`Watcher::next`].
    pub async fn start(mut self) -> Result<Self, Error> {
        let until = Instant::now() + self.client.options().deadline;
        // The confirmation is the first response of a stream, so this skips no changes.
        while !self.stream.as_ref().is_some_and(|stream| stream.is_created) {
            timeout_at(until, self.receive()).await.map_err(|_| Error::Deadline)??;
        }
        Ok(self)
    }

    /// Returns the next changes, in order. This method is cancel safe.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the cluster no longer has the history that this watcher follows: read the range again and
    /// watch from there. This includes a cluster that was restored or replaced, whose revision may be lower than before.
    /// Also the errors of any other call.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        loop {
            if let Some(changes) = self.receive().await? {
                return Ok(changes);
            }
        }
    }

    /// Handles one response or the end of the stream, and returns any changes.
    async fn receive(&mut self) -> Result<Option<Changes>, Error> {
        self.connect().await?;
        let Some(stream) = &mut self.stream else { return Ok(None) };
        let mut response = match stream.responses.message(|| stream.requests.ping()).await {
            // The response to a ping.
            Ok(Some(response)) if response.created && stream.is_created => return Ok(None),
            Ok(Some(response)) => response,
            ended => {
                let endpoint = self.client.endpoint(stream.responses.link.index).to_owned();
                match ended {
                    Err(status) => self.prepare_reconnect(&status)?,
                    Ok(_) => self.stream = None,
                }
                if self.fail_on_disconnect {
                    return Err(Error::Unreachable { endpoint, why: "the watch stream ended".to_owned() });
                }
                return Ok(None);
            }
        };
        stream.is_created |= response.created;

        self.client.namespace.strip_from(&mut response);
        let revision = response.header.unwrap_or_default().revision;
        if !response.canceled {
            let observed = self.observed.get_or_insert_default();
            observed.record(&response, self.next_revision, self.keys_only);
            if !self.options.filters.is_empty() {
                // The check after a reconnect expects the key to be as the last event left it. With a filter, a
                // hidden event may change the key, so only the cluster ID and the revision can be checked.
                observed.forget_event();
            }
        }

        if response.canceled {
            if response.compact_revision > 0 {
                self.stream = None;
                return Err(Error::Compacted);
            }
            self.prepare_reconnect(&Status::new(code_of(&response.cancel_reason), response.cancel_reason))?;
            Ok(None)
        } else if response.created {
            // Pin the start revision, so that a reconnect resumes from it.
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
            }
            Ok(None)
        } else if response.events.is_empty() {
            // A progress notification.
            self.next_revision = self.next_revision.max(revision + 1);
            Ok(Some(Changes { events: Vec::new(), revision }))
        } else {
            // The header has the store's revision, which a lagging watcher has not reached.
            let revision = response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max();
            let revision = revision.unwrap_or_default();
            self.next_revision = revision + 1;
            Ok(Some(Changes { events: response.events, revision }))
        }
    }

    /// Requests a progress notification, delivered by [`next`](Self::next). None arrives while the watcher lags
    /// or is disconnected, as it is before it has started.
    pub fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            // A full queue already holds the same request.
            let progress = WatchProgressRequest {};
            match &stream.requests {
                RequestSender::Etcd(requests) => drop(
                    requests.try_send(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(progress)) }),
                ),
                RequestSender::Native(requests) => drop(requests.try_send(native::WatchRequest {
                    request: Some(native::watch_request::Request::Progress(progress)),
                })),
            }
        }
    }

    /// Opens a stream if there is none, and checks once per stream that the cluster has the history delivered so far.
    /// If this future is dropped midway, the next call repeats only the unfinished step.
    pub(crate) async fn connect(&mut self) -> Result<(), Error> {
        if self.stream.is_none() {
            self.open_stream().await?;
        }
        if let Some(stream) = self.stream.as_mut().filter(|stream| !stream.is_checked) {
            if let Some(observed) = &self.observed {
                let probed = self.client.range(observed.probe(&self.keys)).await;
                observed.check(probed)?;
            }
            stream.is_checked = true;
        }
        Ok(())
    }

    async fn open_stream(&mut self) -> Result<(), Error> {
        let Keys { key, end: range_end } = self.client.namespace.keys(&self.keys);
        let create = WatchCreateRequest { key, range_end, start_revision: self.next_revision, ..self.options.clone() };
        let client = &self.client;

        let fits_etcd_api = self.extra_ranges.is_empty() && !self.keys_only;
        let (responses, requests, link) = if fits_etcd_api {
            let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let (responses, sender, link) =
                client.stream("/etcdserverpb.Watch/Watch", || messages(create.clone())).await?;
            (responses, RequestSender::Etcd(sender), link)
        } else {
            let also = self.extra_ranges.iter().map(|keys| client.namespace.keys(keys));
            let also = also.map(|keys| native::WatchRange { key: keys.key, range_end: keys.end }).collect();
            let create = native::WatchCreate { watch: Some(create), also, keys_only: self.keys_only };
            let create = native::WatchRequest { request: Some(native::watch_request::Request::Create(create)) };
            let (responses, sender, link) =
                client.stream("/conclave.v1.Watch/Watch", || messages(create.clone())).await?;
            (responses, RequestSender::Native(sender), link)
        };
        let responses = MonitoredStream::new(client, link, responses);
        self.stream = Some(Stream { requests, responses, is_checked: false, is_created: false });
        Ok(())
    }

    /// Drops a failed stream and prepares to reconnect, or returns a permanent error.
    fn prepare_reconnect(&mut self, status: &Status) -> Result<(), Error> {
        let stream = self.stream.take();
        match (classify(status), stream) {
            (AttemptOutcome::Rejected, _) => return Err(Error::rejected(status)),
            (AttemptOutcome::Unauthenticated, _) => self.client.renew_token(status)?,
            (AttemptOutcome::NotDone | AttemptOutcome::Lost, Some(Stream { responses, .. })) => {
                self.client.switch_member(&responses.link, status)
            }
            (AttemptOutcome::NotDone | AttemptOutcome::Lost, None) => {}
        }
        Ok(())
    }
}

/// Infers a status code, because servers give a cancellation reason only as text.
fn code_of(reason: &str) -> Code {
    let needs_login = ["auth token", "revision of auth store is old"].iter().any(|text| reason.contains(text));
    if needs_login { Code::Unauthenticated } else { Code::PermissionDenied }
}

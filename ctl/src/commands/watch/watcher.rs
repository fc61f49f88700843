//! Runs watches across reconnects, resuming each after its last printed revision.
//!
//! The library's `Watcher` cannot serve here. As in etcdctl, all watches share one stream, and the output includes each
//! response's header, compaction revision and cancel reason.
//!
//! `conclavectl watch` calls [`run_until_cancelled`] with a channel of commands. Watches are created one at a time,
//! because a create response does not say which request it belongs to. If the stream breaks with a transient error,
//! every watch is created again on a new stream, from its `next_revision`.
//!
//! Each stream regularly requests progress, which advances `next_revision` while the keys are quiet. Otherwise that
//! revision would be compacted, and the watch could not resume. Only progress that the user asked for is printed.

use std::{
    collections::VecDeque,
    ffi::OsString,
    os::unix::ffi::OsStrExt,
    process::{Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use conclave_client::Backoff;
use conclave_wire::{
    etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion},
    mvccpb,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming, metadata::AsciiMetadataValue};

use crate::{
    client::{Client, Deadline, Fault, balancer, stub},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Printable, Watched, emit, quote, warn},
};

/// Capacity of a stream's queue of create and progress requests.
const REQUEST_QUEUE_CAPACITY: usize = 16;
/// The watch id that means all watches of the stream.
const ALL_WATCHES: i64 = -1;
/// The start revision that asks only for changes after the watch is created.
const FROM_NOW: i64 = 0;
/// A server's own notifications come every ten minutes by default, which can be longer than it keeps history.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A watch's options, and the command to run for each event.
pub(super) struct WatchOptions {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    pub(super) revision: i64,
    pub(super) prev_kv: bool,
    pub(super) progress_notify: bool,
    pub(super) exec: Vec<OsString>,
}

/// An instruction from the command line or from interactive input.
pub(super) enum WatchCommand {
    Watch(Box<WatchOptions>),
    /// Request a progress notification.
    Progress,
    /// Exit with this failure, because interactive input ended or was invalid.
    End(Failure),
}

/// Runs until all watches have ended and no more can be requested.
pub(super) async fn run_until_cancelled(
    invocation: &Invocation,
    mut commands: mpsc::Receiver<WatchCommand>,
) -> Result<(), Failure> {
    let mut state = WatchSession {
        invocation,
        client: invocation.client(),
        watches: Vec::new(),
        stream: None,
        backoff: Backoff::default(),
        timeouts: 0,
    };
    let mut accepts_commands = true;
    loop {
        if state.stream.is_none() && !state.watches.is_empty() {
            state.open().await?;
        }
        if !accepts_commands && state.watches.is_empty() {
            return Ok(());
        }

        let silence = balancer::overdue(state.client.may_be_balanced(), state.timeouts);
        let response = async {
            match &mut state.stream {
                Some(stream) => state.client.with_stream_failover(stream.responses.message()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            command = commands.recv(), if accepts_commands => match command {
                Some(WatchCommand::Watch(options)) => state.add_watch(*options).await,
                Some(WatchCommand::Progress) => state.request_progress().await,
                Some(WatchCommand::End(failure)) => return Err(failure),
                None => accepts_commands = false,
            },
            response = response => match response {
                Ok(Some(response)) => state.on_response(response).await?,
                Ok(None) => state.on_disconnect(&Status::unavailable("the stream ended")).await?,
                Err(status) => state.on_disconnect(&status).await?,
            },
            () = silence => state.on_silence().await?,
        }
    }
}

struct WatchSession<'a> {
    invocation: &'a Invocation,
    client: Client,
    watches: Vec<Watch>,
    stream: Option<Stream>,
    backoff: Backoff,
    /// The streams that were given up for their silence since a ping or a request for progress was last answered.
    timeouts: u32,
}

struct Watch {
    options: WatchOptions,
    /// The revision to resume from, or `FROM_NOW` until the first create response supplies one.
    next_revision: i64,
    /// The watch ID on the current stream. `None` while the watch awaits creation.
    id: Option<i64>,
}

struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    /// Indices into `watches` of those that await creation. Only the first has been requested, so the next create
    /// response belongs to it.
    pending_creates: VecDeque<usize>,
    /// The next create response belongs to a ping instead.
    is_pinged: bool,
    /// The user's requests for progress that have no response yet.
    unanswered_progress: usize,
}

impl Watch {
    fn request(&self) -> pb::WatchRequest {
        let create = pb::WatchCreateRequest {
            key: self.options.key.clone(),
            range_end: self.options.range_end.clone(),
            start_revision: self.next_revision,
            progress_notify: self.options.progress_notify,
            prev_kv: self.options.prev_kv,
            ..Default::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }
}

impl WatchSession<'_> {
    /// Opens a stream and requests the first watch, which must exist. `on_created` requests each of the others in turn.
    /// Returns without a stream if a permanent error has cancelled all watches.
    async fn open(&mut self) -> Result<(), Failure> {
        loop {
            self.watches.iter_mut().for_each(|watch| watch.id = None);
            let channel = self.client.connected(Deadline::NEVER).await.map_err(|f| f.failure(code::BAD_CONNECTION))?;
            let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
            // A server may not respond before the first request.
            requests.send(self.watches[0].request()).await.expect("the queue is new");
            let mut request = self.client.request(ReceiverStream::new(queue), Deadline::NEVER);
            // Ask the member to end the stream if it has no leader.
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
            let mut stub = stub!(WatchClient, channel, self.client.config.max_recv);
            let silence = balancer::overdue(self.client.may_be_balanced(), self.timeouts);
            let opened = tokio::select! {
                opened = self.client.with_failover(stub.watch(request)) => opened,
                () = silence => Err(self.count_timeout()),
            };
            match opened {
                Ok(responses) => {
                    tokio::spawn(keep_requesting_progress(requests.downgrade()));
                    self.stream = Some(Stream {
                        requests,
                        responses: responses.into_inner(),
                        pending_creates: (0..self.watches.len()).collect(),
                        is_pinged: false,
                        unanswered_progress: 0,
                    });
                    return Ok(());
                }
                Err(status) => {
                    // After an error that is not transient, this cancels all watches.
                    self.on_disconnect(&status).await?;
                    if self.watches.is_empty() {
                        return Ok(());
                    }
                }
            }
        }
    }

    async fn add_watch(&mut self, options: WatchOptions) {
        let next_revision = options.revision;
        self.watches.push(Watch { options, next_revision, id: None });

        let index = self.watches.len() - 1;
        // Without a stream, `open` creates this watch with the others.
        let Some(stream) = &mut self.stream else { return };
        stream.pending_creates.push_back(index);
        if stream.pending_creates.len() == 1 {
            // A closed stream is reported on the response side.
            let _ = stream.requests.send(self.watches[index].request()).await;
        }
    }

    async fn request_progress(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.unanswered_progress += 1;
            let _ = stream.requests.send(progress_request()).await;
        }
    }

    /// Advances the watches that a progress notification covers. Returns whether the user asked for it.
    fn on_progress(&mut self, watch_id: i64, revision: i64) -> bool {
        self.timeouts = 0;
        // A notification for the whole stream covers only the watches that the server has created. Advancing a watch
        // that still awaits creation would skip events that it has not received.
        let is_covered = |watch: &&mut Watch| watch.id.is_some_and(|id| watch_id == ALL_WATCHES || watch_id == id);
        let mut is_subscribed = false;
        for watch in self.watches.iter_mut().filter(is_covered) {
            watch.next_revision = watch.next_revision.max(revision + 1);
            is_subscribed |= watch.options.progress_notify && watch_id != ALL_WATCHES;
        }

        match &mut self.stream {
            Some(stream) if !is_subscribed && stream.unanswered_progress > 0 => {
                stream.unanswered_progress -= 1;
                true
            }
            _ => is_subscribed,
        }
    }

    /// Pings an idle stream, or gives it up if it already owes a response.
    async fn on_silence(&mut self) -> Result<(), Failure> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        if stream.is_pinged || !stream.pending_creates.is_empty() {
            let status = self.count_timeout();
            return self.on_disconnect(&status).await;
        }

        // Every server rejects this watch at once, whereas a request for progress may get no response.
        let invalid =
            pb::WatchCreateRequest { key: "b".into(), range_end: "a".into(), start_revision: -1, ..Default::default() };
        let ping = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(invalid)) };
        let _ = stream.requests.send(ping).await;
        stream.is_pinged = true;
        Ok(())
    }

    fn count_timeout(&mut self) -> Status {
        self.timeouts = self.timeouts.saturating_add(1);
        Status::unavailable("the member does not respond")
    }

    /// Prints a response for each watch that it concerns, advances their resume points, and runs their commands.
    async fn on_response(&mut self, response: pb::WatchResponse) -> Result<(), Failure> {
        if let Some(stream) = self.stream.as_mut().filter(|stream| stream.is_pinged && response.created) {
            stream.is_pinged = false;
            self.timeouts = 0;
            return Ok(());
        }
        // The auth token is stale. Reconnecting logs in again.
        if let Some(status) = response.canceled.then(|| Status::unauthenticated(&response.cancel_reason))
            && self.client.can_reauthenticate(&status)
        {
            return self.on_disconnect(&status).await;
        }
        if response.created {
            return self.on_created(&response).await;
        }

        let header = response.header.unwrap_or_default();
        let affected: Vec<usize> = (0..self.watches.len())
            .filter(|index| response.watch_id == ALL_WATCHES || self.watches[*index].id == Some(response.watch_id))
            .collect();
        let last_revision = response.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        let after_last_event = last_revision.map_or(0, |revision| revision + 1);
        let is_progress = response.events.is_empty() && !response.canceled && response.compact_revision == 0;
        if is_progress && !self.on_progress(response.watch_id, header.revision) {
            return Ok(());
        }

        // Iterate in reverse, because removing a cancelled watch shifts later indices.
        for index in affected.into_iter().rev() {
            let watch = &mut self.watches[index];
            watch.next_revision = watch.next_revision.max(after_last_event);
            if is_progress {
                emit(format!("progress notify: {}\n", header.revision).as_bytes())?;
            }

            let watched = Watched {
                header,
                events: (!response.events.is_empty()).then(|| response.events.clone()),
                compact_revision: response.compact_revision,
                canceled: response.canceled,
                cancel_reason: response.cancel_reason.clone(),
            };
            if response.canceled {
                self.remove_cancelled(index, &cancel_reason(&response), &watched)?;
            } else {
                self.invocation.print(&Printable::Watch(watched))?;
                for event in &response.events {
                    run_event_command(&self.watches[index].options.exec, header.revision, event).await?;
                }
            }
        }
        Ok(())
    }

    /// Handles the create response for the first pending watch, and requests the next one.
    async fn on_created(&mut self, response: &pb::WatchResponse) -> Result<(), Failure> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        let Some(index) = stream.pending_creates.pop_front() else { return Ok(()) };
        if let Some(next) = stream.pending_creates.front() {
            let _ = stream.requests.send(self.watches[*next].request()).await;
        }

        if response.canceled {
            let watched = Watched { canceled: true, ..Default::default() };
            return self.remove_cancelled(index, &response.cancel_reason, &watched);
        }
        let watch = &mut self.watches[index];
        watch.id = Some(response.watch_id);
        if watch.next_revision == FROM_NOW {
            // Pin the start revision, so that a reconnect resumes from it.
            watch.next_revision = response.header.unwrap_or_default().revision + 1;
        }
        Ok(())
    }

    /// Reports a watch's cancellation, and removes the watch.
    fn remove_cancelled(&mut self, index: usize, reason: &str, watched: &Watched) -> Result<(), Failure> {
        eprintln!("watch was canceled ({reason})");
        self.watches.remove(index);
        if let Some(stream) = &mut self.stream {
            // The watches after the removed one have moved down by one place.
            stream.pending_creates.iter_mut().filter(|later| **later > index).for_each(|later| *later -= 1);
        }
        self.invocation.print(&Printable::Watch(watched.clone()))
    }

    /// Handles a broken stream. After a transient error, backs off, and leaves it to `open` to reconnect. After any
    /// other error, cancels all watches.
    async fn on_disconnect(&mut self, status: &Status) -> Result<(), Failure> {
        self.stream = None;
        let fault = Fault::Status(status.clone());
        if fault.is_unavailable() || self.client.can_reauthenticate(status) {
            warn(format_args!("{}; reconnecting", fault.text()));
            tokio::join!(self.client.prepare_reconnect(&fault), self.backoff.wait());
            return Ok(());
        }
        while !self.watches.is_empty() {
            self.remove_cancelled(0, &fault.text(), &Watched { canceled: true, ..Default::default() })?;
        }
        Ok(())
    }
}

fn progress_request() -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) }
}

/// Runs until the stream is dropped. It is a task of its own, because a timer in the main loop would restart the waits
/// that detect a silent member.
async fn keep_requesting_progress(requests: mpsc::WeakSender<pb::WatchRequest>) {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let Some(requests) = requests.upgrade() else { return };
        if requests.capacity() == REQUEST_QUEUE_CAPACITY {
            let _ = requests.try_send(progress_request());
        }
    }
}

/// Returns the cancellation reason in the wording of etcd's client.
fn cancel_reason(response: &pb::WatchResponse) -> String {
    if response.compact_revision != 0 {
        "etcdserver: mvcc: required revision has been compacted".to_owned()
    } else if response.cancel_reason.is_empty() {
        "etcdserver: mvcc: required revision is a future revision".to_owned()
    } else if response.cancel_reason.starts_with("etcdserver: ") {
        response.cancel_reason.clone()
    } else {
        format!("rpc error: code = FailedPrecondition desc = {}", response.cancel_reason)
    }
}

/// Runs the command of a watch for one event, and waits for it to exit. If it fails, so does `conclavectl`.
async fn run_event_command(command: &[OsString], revision: i64, event: &mvccpb::Event) -> Result<(), Failure> {
    if command.is_empty() {
        return Ok(());
    }
    let kv = event.kv.clone().unwrap_or_default();
    let kind = if event.r#type == mvccpb::event::EventType::Delete as i32 { "DELETE" } else { "PUT" };
    let prepare = move |run: &mut Command| {
        // Standard input may carry interactive commands, which the child must not consume.
        run.stdin(Stdio::null())
            .env("ETCD_WATCH_REVISION", revision.to_string())
            .env("ETCD_WATCH_EVENT_TYPE", quote(kind.as_bytes()))
            .env("ETCD_WATCH_KEY", quote(&kv.key))
            .env("ETCD_WATCH_VALUE", quote(&kv.value));
    };

    let words = command.to_vec();
    let run = move || conclave_supervisor::run(&words, prepare).map(|output| output.status);
    // Use a blocking thread, so that the runtime keeps serving the connection.
    let ended = tokio::task::spawn_blocking(run).await.expect("the task neither panics nor is aborted");

    let reason = match ended {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => match status.code() {
            Some(code) => format!("exit status {code}"),
            None => status.to_string(),
        },
        Err(error) => error.to_string(),
    };
    let words: Vec<_> = command.iter().map(|word| quote(word.as_bytes())).collect();
    eprintln!("command [{}] error ({reason})", words.join(" "));
    Err(Failure::silent(code::ERROR))
}

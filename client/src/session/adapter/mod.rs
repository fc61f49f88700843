//! Emulates `LockSession.Run` with etcd's API, for etcd and its proxy. The session is then a plain lease.
//!
//! A session uses one stream at a time, and opens the next when that one fails. Requests come from the session's
//! *table* of the locks that it holds or waits for. An *acquisition* is one entry of that table.
//!
//! Each acquisition runs as a task (`queue`) with the key `NAME/SESSION/PLACE`. The *place* is a number that is unique
//! within the session. The key is *reported* once a [`LockEvent`] has told the table about it.
//!
//! Another task (`audit`) detects keys that have vanished. It also *sweeps*: it deletes the session's lock keys that
//! belong to no acquisition. An earlier stream or a delayed write can leave such keys behind.
//!
//! The emulation follows the server's rules, so both kinds of stream can wait for one lock: a place contains
//! the stream's number, and a reported key is deleted only after its release. If a failure leaves it unknown whether a
//! key exists, the stream fails. The next stream is sent the whole table, and sweeps the keys that are not in it.

mod audit;
mod heartbeats;
mod queue;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::conclave::v1::{
    AcquireLock, LockEvent, LockSessionResponse, StartSession, lock_event::State, lock_session_request::Request,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::Instant,
};
use tonic::{Code, Status};

use self::heartbeats::Heartbeats;
use super::{stream::ended, table::Requests};
use crate::{Client, Error, locked, router::Link};

/// A place is `stream number << PLACE_BITS | n`, for the nth key that the stream creates.
const PLACE_BITS: u32 = 32;

/// The state that the tasks of one stream share.
struct Context {
    client: Client,
    session: i64,
    /// The number of this stream within the session, from 1.
    stream: u64,
    /// The keys of the running acquisitions. A sweep spares all of them.
    keys: Mutex<BTreeMap<Bytes, KeyState>>,
    /// Until this time, a delayed write may create a key that nobody wants. After it, sweeps are skipped.
    sweep_until: Mutex<Instant>,
    /// Leads to `Adapter::events`. It needs no bound, because it holds at most three events for each acquisition.
    events: mpsc::UnboundedSender<LockEvent>,
}

/// The stages of an acquisition's key. The audit checks only a reported key, because the store may rightly
/// lack the others.
enum KeyState {
    Creating,
    /// Holds the last event that was sent to the table.
    Reported(LockEvent),
    Releasing,
}

impl KeyState {
    /// Returns the key's last event, if that names a token (the key's create revision) to look for in the store.
    fn event_to_audit(&self) -> Option<&LockEvent> {
        match self {
            Self::Reported(event) if event.token != 0 => Some(event),
            _ => None,
        }
    }
}

/// Signals that a task has finished its deletions. The task holds the sender, and drops it then.
#[derive(Clone)]
struct Done(watch::Receiver<()>);

impl Done {
    async fn wait(mut self) {
        // Nothing is ever sent, so this returns only when the channel closes.
        let _ = self.0.changed().await;
    }
}

struct Acquisition {
    key: Bytes,
    /// Dropping this sender tells the task to release the lock. `None` once the lock is being released.
    release_on_drop: Option<oneshot::Sender<()>>,
    done: Done,
}

/// One emulated stream. Dropping it aborts its tasks.
pub(super) struct Adapter {
    context: Arc<Context>,
    heartbeats: Heartbeats,
    requests: mpsc::UnboundedReceiver<Request>,
    first_response: Option<LockSessionResponse>,
    /// By the ID that the table gave them.
    acquisitions: BTreeMap<u64, Acquisition>,
    places_taken: u32,
    first_sweep: Done,
    /// A task returns its acquisition's final event, or an error that fails the stream. The audit can only fail.
    tasks: JoinSet<Result<LockEvent, Error>>,
    events: mpsc::UnboundedReceiver<LockEvent>,
}

impl Adapter {
    /// Starts an emulated stream.
    pub(super) async fn open(client: &Client, link: &Link, requests: Requests) -> Result<Self, Status> {
        let Requests { receiver: mut requests, may_have_stale_keys, .. } = requests;
        let Ok(Request::Start(StartSession { open: Some(open), resumed: resumed_count, .. })) = requests.try_recv()
        else {
            unreachable!("the table starts each stream");
        };
        let mut heartbeats = Heartbeats::open(client, link, open.session).await?;
        let status = heartbeats.next_status().await?;

        let (event_sender, events) = mpsc::unbounded_channel();
        let (first_sweep_running, first_sweep) = watch::channel(());
        let context = Arc::new(Context {
            client: client.clone(),
            session: status.session,
            stream: open.stream,
            keys: Mutex::default(),
            sweep_until: Mutex::new(Instant::now()),
            events: event_sender,
        });
        let mut adapter = Self {
            context: Arc::clone(&context),
            heartbeats,
            requests,
            first_response: None,
            acquisitions: BTreeMap::new(),
            places_taken: 0,
            first_sweep: Done(first_sweep),
            tasks: JoinSet::new(),
            events,
        };

        // The start is followed by one request for each acquisition that continues from an earlier stream.
        for _ in 0..resumed_count {
            let request = adapter.requests.try_recv().map_err(|_| ended())?;
            adapter.handle(request)?;
        }

        // The first heartbeat status tells the application that its locks are safe again. So the same response must
        // list the locks whose keys have vanished while there was no stream.
        let events = audit::lost_keys(&context).await.map_err(stream_failure)?;
        for lost in &events {
            adapter.begin_release(lost.id);
        }
        adapter.first_response = Some(LockSessionResponse { events, status: Some(status), ..Default::default() });
        if may_have_stale_keys {
            // Sweep for as long as a write of an earlier stream may still arrive.
            audit::expect_late_writes(&context);
        }
        adapter.tasks.spawn(audit::run(
            context,
            Duration::from_millis(open.ttl_ms.unsigned_abs()),
            first_sweep_running,
        ));
        Ok(adapter)
    }

    /// Handles requests until there is a lock event or a heartbeat status to return.
    pub(super) async fn next_response(&mut self) -> Result<LockSessionResponse, Status> {
        if let Some(first) = self.first_response.take() {
            return Ok(first);
        }
        let event = loop {
            tokio::select! {
                biased;
                Some(request) = self.requests.recv() => self.handle(request)?,
                Some(event) = self.events.recv() => {
                    if event.state() == State::Lost {
                        self.begin_release(event.id);
                    }
                    break event;
                }
                Some(finished) = self.tasks.join_next() => {
                    let event = finished.map_err(|_| ended())?.map_err(stream_failure)?;
                    if let Some(acquisition) = self.acquisitions.remove(&event.id) {
                        locked(&self.context.keys).remove(&acquisition.key);
                    }
                    break event;
                }
                status = self.heartbeats.next_status() => {
                    return Ok(LockSessionResponse { status: Some(status?), ..Default::default() });
                }
            }
        };
        Ok(LockSessionResponse { events: vec![event], ..Default::default() })
    }

    fn handle(&mut self, request: Request) -> Result<(), Status> {
        match request {
            Request::Beat(beat) => self.heartbeats.send(beat),
            Request::Acquire(request) => self.acquire(request)?,
            Request::Release(release) if self.acquisitions.contains_key(&release.id) => self.begin_release(release.id),
            Request::Release(release) => {
                // The key is from an earlier stream, so the first sweep deletes it.
                let first_sweep = self.first_sweep.clone();
                self.tasks.spawn(async move {
                    first_sweep.wait().await;
                    Ok(new_event(release.id, State::Released))
                });
            }
            Request::Start(_) => unreachable!("the table starts each stream once"),
            Request::Close(_) => unreachable!("a plain lease is revoked instead"),
        }
        Ok(())
    }

    fn acquire(&mut self, request: AcquireLock) -> Result<(), Status> {
        let key = match &request.last {
            Some(reported_by_earlier_stream) => reported_by_earlier_stream.key.clone(),
            None => self.new_key(&request)?,
        };
        if locked(&self.context.keys).contains_key(&key) {
            let text = "the session already holds or waits for this lock".to_owned();
            let _ = self.context.events.send(rejection(request.id, Code::InvalidArgument, text));
            return Ok(());
        }
        let key_state = request.last.clone().map_or(KeyState::Creating, KeyState::Reported);
        locked(&self.context.keys).insert(key.clone(), key_state);

        // Each release runs in its own task. A `try_lock` just after a release could overtake it, and find the lock
        // busy with this session's old key. So it first waits for the releases in progress, and for the first sweep.
        let mut earlier_releases = Vec::new();
        if request.no_wait {
            let releasing = self.acquisitions.values().filter(|acquisition| acquisition.release_on_drop.is_none());
            earlier_releases.extend(releasing.map(|acquisition| acquisition.done.clone()));
            earlier_releases.push(self.first_sweep.clone());
        }

        let (release_on_drop, release_requested) = oneshot::channel();
        let (running, done) = watch::channel(());
        self.acquisitions.insert(
            request.id,
            Acquisition { key: key.clone(), release_on_drop: Some(release_on_drop), done: Done(done) },
        );
        let context = Arc::clone(&self.context);
        self.tasks.spawn(async move {
            // Closes `done` when the task ends.
            let _running = running;
            for release in earlier_releases {
                release.wait().await;
            }
            queue::run(&context, request, key, release_requested).await
        });
        Ok(())
    }

    /// Returns `NAME/SESSION/PLACE`, with a suffix for a shared lock. If the request asks for the key layout of etcd's
    /// own mutex (`etcd_key`), returns just `NAME/SESSION`.
    fn new_key(&mut self, request: &AcquireLock) -> Result<Bytes, Status> {
        self.places_taken = self.places_taken.checked_add(1).ok_or_else(ended)?;
        let session = self.context.session;
        let place = self.context.stream << PLACE_BITS | u64::from(self.places_taken);
        let mode = if request.shared { queue::SHARED } else { "" };
        let suffix = if request.etcd_key { format!("/{session:x}") } else { format!("/{session:x}/{place:x}{mode}") };
        Ok([&request.name[..], suffix.as_bytes()].concat().into())
    }

    /// Makes an acquisition's task delete its key and finish.
    fn begin_release(&mut self, id: u64) {
        if let Some(acquisition) = self.acquisitions.get_mut(&id) {
            acquisition.release_on_drop = None;
            // The audit must not take this deletion for a loss.
            locked(&self.context.keys).insert(acquisition.key.clone(), KeyState::Releasing);
        }
    }
}

fn new_event(id: u64, state: State) -> LockEvent {
    LockEvent { id, state: state.into(), ..Default::default() }
}

fn rejection(id: u64, code: Code, message: String) -> LockEvent {
    LockEvent { code: code as i32, message, ..new_event(id, State::Rejected) }
}

fn stream_failure(error: Error) -> Status {
    Status::unavailable(error.to_string())
}

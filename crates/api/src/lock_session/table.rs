//! The acquisitions of one stream: admits them, passes on their releases, and collects their events.
//!
//! An *acquisition* is one request for a lock, from waiting through holding to release. Each runs in a task, and has an
//! entry here until its *final* event, such as released or lost. A client that lost its stream *resumes* on a new
//! one by sending its acquisitions again. A *sweep* then deletes the session's other lock keys.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use conclave_state::{
    error::{Code, Error},
    memory::{Charge, Pool},
};
use conclave_wire::conclave::v1::{AcquireLock, LeaveRequest, LockEvent, ReleaseLock, StartSession, lock_event::State};
use futures::FutureExt;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use super::{
    acquisition::{Acquisition, final_event, rejection},
    context::{Context, FIRST_SWEEP},
    sweep,
    timer::sleep_aligned,
};
use crate::{Api, pipeline::status::Status, services::session::HeldSession, wait_queue::errors::retry_transient};

pub(super) const MAX_ACQUISITIONS: usize = 10_000;
/// The maximum size of all names and values.
pub(super) const MAX_TABLE_BYTES: usize = 8 << 20;
/// [`fail_if_stale`] lets the local store lag by this many session TTLs, and at least by `MIN_TOLERATED_LAG`. The limit
/// is generous, so that other clients' slow writes do not end a stream that holds locks.
const MAX_LAG_TTLS: u32 = 4;
const MIN_TOLERATED_LAG: Duration = Duration::from_secs(30);

pub(super) const FULL: Status = Status::new(
    Code::ResourceExhausted,
    "conclave: a session can hold or wait for 10000 locks, with 8 MiB of names and values; use more sessions",
);
const BAD_ID: Status =
    Status::new(Code::InvalidArgument, "conclave: the id of an acquisition must not be 0 or already in use");

/// A message from a table to its client.
pub(super) enum Notice {
    Event(LockEvent),
    Leave(LeaveRequest),
}

struct Entry {
    bytes: usize,
    release: Release,
    _memory: Option<Charge>,
}

enum Release {
    /// The sender will pass the client's release request to the acquisition's task.
    NotRequested(oneshot::Sender<ReleaseLock>),
    /// The client has asked for the release, which has this number in [`Context::pending_releases`].
    Pending(u64),
}

/// Dropping it stops all tasks, and leaves the keys to the session's next stream.
pub(super) struct Table {
    context: Rc<Context>,
    /// By the ID that the client gave the acquisition.
    entries: BTreeMap<u64, Entry>,
    /// The IDs of the entries whose locks were granted.
    held: BTreeSet<u64>,
    bytes: usize,
    /// The number of the latest release. Releases are numbered in order of arrival. The first sweep also deletes keys,
    /// so it counts as the release with the lowest number, [`FIRST_SWEEP`].
    last_release: u64,
    /// Each returns a final event, or the error that ends the stream.
    tasks: JoinSet<Result<LockEvent, Error>>,
    /// How many of `tasks` have ended.
    ended_tasks: Rc<Cell<usize>>,
    /// The events that are not final: waiting and held.
    progress: mpsc::UnboundedReceiver<Box<LockEvent>>,
}

impl Table {
    pub(super) fn new(api: &Rc<Api>, session: &HeldSession, start: &StartSession) -> Self {
        let (sender, progress) = mpsc::unbounded_channel();
        let context = Rc::new(Context::new(api, session, start, sender));
        let mut table = Self {
            context: Rc::clone(&context),
            entries: BTreeMap::new(),
            held: BTreeSet::new(),
            bytes: 0,
            last_release: FIRST_SWEEP,
            tasks: JoinSet::new(),
            ended_tasks: session.unread_events(),
            progress,
        };
        table.spawn(fail_if_stale(context, session.lease_ttl()));
        table
    }

    fn spawn(&mut self, task: impl Future<Output = Result<LockEvent, Error>> + 'static) {
        let ended_tasks = Rc::clone(&self.ended_tasks);
        self.tasks.spawn_local(task.inspect(move |_| ended_tasks.update(|count| count + 1)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the stream waits for locks and holds none.
    pub(super) fn only_waits(&self) -> bool {
        !self.is_empty() && self.held.is_empty()
    }

    /// Takes over the acquisitions that the client had on its previous stream, and returns the final events of those
    /// that are lost or rejected. The local store must have caught up, because a key that it lacks is reported as lost.
    pub(super) fn resume(&mut self, resumed: Vec<AcquireLock>) -> Result<Vec<LockEvent>, Status> {
        let mut events = Vec::new();
        for mut request in resumed {
            // The token of the client's last event is the create revision of the lock key.
            // Without a token, the client knows of no key, so the acquisition starts anew.
            let Some(last_event) = request.last.take().filter(|event| event.token != 0) else {
                events.extend(self.acquire(request)?);
                continue;
            };
            self.check_id(request.id)?;
            let (release_tx, release_rx) = oneshot::channel();
            let acquisition = Acquisition::new(&self.context, &request, release_rx);
            // If that key still exists, adopting it protects it from the sweep.
            if let Some(waiter) = acquisition.adopt_key(&last_event) {
                // The client may already hold this lock, so it is charged even beyond the budget.
                let memory =
                    self.bytes_to_charge(&request).map(|bytes| self.context.api.memory.force(Pool::Watches, bytes));
                self.insert(&request, release_tx, memory);
                self.record_if_held(request.id, &last_event);
                self.spawn(acquisition.resume(waiter, last_event));
            } else {
                events.push(final_event(request.id, State::Lost));
            }
        }

        // Only now are all the keys known that the client still wants.
        let context = Rc::clone(&self.context);
        self.spawn(async move { sweep::run(&context).await.map(|never| match never {}) });
        Ok(events)
    }

    /// Starts an acquisition, or returns its rejection.
    pub(super) fn acquire(&mut self, request: AcquireLock) -> Result<Option<LockEvent>, Status> {
        self.check_id(request.id)?;
        if self.entries.len() >= MAX_ACQUISITIONS || self.bytes + self.size_of(&request) > MAX_TABLE_BYTES {
            return Ok(Some(rejection(request.id, FULL)));
        }
        let Ok(permit) = Arc::clone(&self.context.api.waiter_permits).try_acquire_owned() else {
            return Ok(Some(rejection(request.id, Error::RequestTooManyRequests.into())));
        };
        let memory = self.bytes_to_charge(&request).map(|bytes| self.context.api.memory.charge(Pool::Watches, bytes));
        let memory = match memory.transpose() {
            Ok(memory) => memory,
            Err(exhausted) => return Ok(Some(rejection(request.id, exhausted.into()))),
        };

        let (release_tx, release_rx) = oneshot::channel();
        self.insert(&request, release_tx, memory);
        self.spawn(Acquisition::new(&self.context, &request, release_rx).start(permit, self.last_release));
        Ok(None)
    }

    /// Starts a release, or returns its confirmation if there is nothing to do.
    pub(super) fn release(&mut self, request: ReleaseLock) -> Result<Option<LockEvent>, Status> {
        let Some(entry) = self.entries.get_mut(&request.id) else { return self.release_unknown(request.id) };
        if matches!(entry.release, Release::Pending(_)) {
            return Ok(None);
        }

        self.last_release += 1;
        self.context.pending_releases.send_if_modified(|pending| pending.insert(self.last_release));
        let previous = std::mem::replace(&mut entry.release, Release::Pending(self.last_release));
        if let Release::NotRequested(task) = previous {
            // A task that has just ended responds with its own final event.
            let _ = task.send(request);
        }
        Ok(None)
    }

    /// Handles the release of an ID that is not in the table. An earlier stream may have written a key for it, which
    /// the first sweep deletes. So the release is confirmed only once that sweep has finished.
    fn release_unknown(&mut self, id: u64) -> Result<Option<LockEvent>, Status> {
        let released = final_event(id, State::Released);
        if !self.context.pending_releases.borrow().contains(&FIRST_SWEEP) {
            return Ok(Some(released));
        }
        // Each waiting confirmation takes an entry. Allow as many as the requests that a resuming client may send.
        if self.entries.len() >= 4 * MAX_ACQUISITIONS {
            return Err(FULL);
        }

        self.entries.insert(id, Entry { bytes: 0, release: Release::Pending(FIRST_SWEEP), _memory: None });
        let context = Rc::clone(&self.context);
        self.spawn(async move {
            context.wait_for_releases_through(FIRST_SWEEP).await;
            Ok(released)
        });
        Ok(None)
    }

    /// Returns the next notice for the client. It is safe to cancel.
    pub(super) async fn next_notice(&mut self) -> Result<Notice, Error> {
        let event = tokio::select! {
            // An acquisition's final event must follow its others. So must a request that expects their state.
            biased;
            Some(event) = self.progress.recv() => {
                self.record_if_held(event.id, &event);
                return Ok(Notice::Event(*event));
            }
            Some(ended) = self.tasks.join_next() => ended.unwrap_or(Err(Error::Stopped))?,
            request = self.context.leave_requests.next() => return Ok(Notice::Leave(request)),
        };
        self.ended_tasks.update(|count| count - 1);
        self.held.remove(&event.id);
        if let Some(entry) = self.entries.remove(&event.id) {
            self.bytes -= entry.bytes;
            if let Release::Pending(number) = entry.release {
                self.context.finish_release(number);
            }
        }
        Ok(Notice::Event(event))
    }

    /// Drops the table because the session has ended. Its locks cannot continue on another stream, so the flag makes
    /// their tasks record the hold times in the metrics.
    pub(super) fn end_with_session(self) {
        self.context.has_session_ended.set(true);
    }

    fn record_if_held(&mut self, id: u64, event: &LockEvent) {
        if event.state() == State::Held {
            self.held.insert(id);
        }
    }

    fn check_id(&self, id: u64) -> Result<(), Status> {
        if id == 0 || self.entries.contains_key(&id) { Err(BAD_ID) } else { Ok(()) }
    }

    fn size_of(&self, request: &AcquireLock) -> usize {
        self.context.key_prefix.len() + request.name.len() + request.value.len()
    }

    /// Returns the bytes to reserve from the memory budget, or `None` for a lock with a small name and value. Locks
    /// share their pool with watchers, so without that exemption, busy watchers could block all locks.
    fn bytes_to_charge(&self, request: &AcquireLock) -> Option<usize> {
        const EXEMPT_BYTES: usize = 1 << 10;
        /// The name is also part of the queue's prefix and the key.
        const NAME_COPIES: usize = 4;
        let bytes = self.size_of(request);
        let name_bytes = bytes - request.value.len();
        (bytes > EXEMPT_BYTES).then(|| NAME_COPIES * name_bytes + request.value.len())
    }

    fn insert(&mut self, request: &AcquireLock, release: oneshot::Sender<ReleaseLock>, memory: Option<Charge>) {
        let bytes = self.size_of(request);
        self.bytes += bytes;
        self.entries.insert(request.id, Entry { bytes, release: Release::NotRequested(release), _memory: memory });
    }
}

/// Ends the stream if this member stops applying the log. Such a member could go on renewing the session, but would not
/// see a lost lock. This never returns `Ok`: it has that type only to run in `Table::tasks`.
async fn fail_if_stale(context: Rc<Context>, ttl: Duration) -> Result<LockEvent, Error> {
    let max_lag = MIN_TOLERATED_LAG.max(ttl * MAX_LAG_TTLS);
    loop {
        sleep_aligned(&context.api, ttl).await;
        if !context.keys_in_use.borrow().is_empty() {
            let caught_up = retry_transient(async || context.api.handle.linearizable().await);
            Box::pin(tokio::time::timeout(max_lag, caught_up)).await.map_err(|_| Error::Timeout)??;
        }
    }
}

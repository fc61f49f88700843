//! Sessions. Their keys are deleted soon after the holder dies, and the holder knows how long they are guaranteed to
//! remain.

mod adapter;
mod heartbeats;
mod keep_alive;
mod protection;
mod retired;
mod stream;
mod table;
mod timing;
mod turns;

use std::{
    sync::{
        Arc, Mutex as StdMutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_proto::conclave::v1::EndReason;
pub(crate) use heartbeats::HeartbeatGroup;
pub use protection::{Heartbeat, State};
pub(crate) use table::{Events, LockTable};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
pub(crate) use turns::Turns;

use crate::{
    Bytes, Client, Election, Error, Mutex, RwLock, Semaphore,
    clock::{self, MAX_TIMER, checked_wait},
    locked,
    store::either,
};

/// Session timeouts.
#[derive(Clone, Copy, Debug)]
pub struct SessionOptions {
    /// Expiry time when the holder goes silent, as in a machine failure or partition. 1 s to 24 h, and 10 s by default.
    pub ttl: Duration,
    /// Expiry time after the holder's connection closes, as in a process crash. 100 ms to `ttl`. Also the longest that
    /// the holder can rely on the session without a response. The default of 5 s outlasts the failure of a member and an
    /// election. If `ttl` is below that default, half of `ttl` replaces it, but at least 600 ms.
    pub grace: Duration,
    /// Extra delay before other clients take over, so that the holder's in-flight requests arrive first. For resources
    /// that cannot check a fencing token.
    pub delay: Duration,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self { ttl: Duration::from_secs(10), grace: Duration::from_secs(5), delay: Duration::ZERO }
    }
}

impl SessionOptions {
    /// Replaces a crashed holder after 600 ms, and a silent one within 5 s. In return, a pause of 600 ms or the failure of a
    /// member interrupts the protection of locks, and so cancels the work under them.
    pub const FAST_TAKEOVER: Self =
        Self { ttl: Duration::from_secs(5), grace: Duration::from_millis(600), delay: Duration::ZERO };

    /// Returns the times that the session really has.
    fn effective(mut self) -> Self {
        // A member reads zero as these values.
        if self.ttl.as_millis() == 0 {
            self.ttl = Self::FAST_TAKEOVER.ttl;
        }
        if self.grace.as_millis() == 0 {
            self.grace = Self::FAST_TAKEOVER.grace;
        }

        // `SessionOptions { ttl, ..Default::default() }` must be valid for a short `ttl` too.
        if self.grace == Self::default().grace && self.grace > self.ttl {
            self.grace = (self.ttl / 2).max(Self::FAST_TAKEOVER.grace);
        }
        self
    }
}

/// How a session begins and ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// It can recover after it was unprotected, until its TTL has passed.
    Ordinary,
    /// The cluster ends it as soon as it is unprotected, unless it only waits for locks.
    EndsWithPromise,
    /// The same for this existing lease. The session never revokes it, because its ID may have a new owner by then.
    Attached(i64),
}

/// A session, alive until it is closed or its last clone is dropped.
///
/// A background thread sends heartbeats to one member, even while the application blocks. If their stream breaks, it has
/// [`SessionOptions::grace`] to reconnect to another. If the whole cluster is silent, the session lasts for
/// [`SessionOptions::ttl`].
#[derive(Clone)]
pub struct Session {
    inner: Arc<Inner>,
}

debug_fields!(Session { id: inner.id });

struct Inner {
    client: Client,
    id: i64,
    shared: Arc<SessionShared>,
    /// Tells the keep-alive task to close the session.
    closing: Arc<Notify>,
    /// Tasks that delete a released key again if a delayed write recreates it ([`Session::keep_deleted`]).
    retired: StdMutex<Vec<tokio::task::AbortHandle>>,
    /// Dropped with the last clone: then the session is closed.
    _close_on_drop: tokio::sync::oneshot::Sender<()>,
}

/// Session state shared with the keep-alive task.
struct SessionShared {
    /// Its times are those of [`clock::now_ms`].
    heartbeat: StdMutex<Heartbeat>,
    locks: StdMutex<LockTable>,
    /// The server lacks the `LockSession` RPC, so the session is a plain lease, and `adapter` emulates its stream.
    is_emulated: AtomicBool,
    /// How often the session has become protected again. It shows an unprotected period to a task that did not run during it.
    recoveries: AtomicU64,
    /// See [`Session::set_end_reason`].
    end_reason: OnceLock<EndReason>,
    /// Signalled on each renewal and when the session ends.
    changed: watch::Sender<()>,
}

impl SessionShared {
    /// Calls `action` with the locked heartbeat state and the current time in milliseconds.
    fn with_heartbeat<T>(&self, action: impl FnOnce(&mut Heartbeat, u64) -> T) -> T {
        action(&mut locked(&self.heartbeat), clock::now_ms())
    }

    fn state(&self) -> State {
        self.with_heartbeat(|heartbeat, now_ms| heartbeat.state(now_ms))
    }

    fn acknowledge(&self, beat: u64, safe_ms: u64) {
        self.with_heartbeat(|heartbeat, now_ms| {
            let was_unprotected = heartbeat.state(now_ms) == State::InJeopardy;
            heartbeat.acknowledge(beat, safe_ms);
            if was_unprotected && heartbeat.state(now_ms) == State::Alive {
                self.recoveries.fetch_add(1, Relaxed);
            }
        });
        self.changed.send_replace(());
    }

    /// Accepts the promise for another session's heartbeat, and returns whether it did. Protection returns only
    /// by the session's own stream, where the loss of a lock comes before the status.
    fn extend_if_alive(&self, sent_ms: u64, safe_ms: u64) -> bool {
        let mut heartbeat = locked(&self.heartbeat);
        if heartbeat.state(clock::now_ms()) != State::Alive {
            return false;
        }

        heartbeat.extend(sent_ms, safe_ms);
        drop(heartbeat);
        self.changed.send_replace(());
        true
    }

    async fn ended(&self) {
        // `self` owns the sender, so this cannot fail.
        let _ = self.changed.subscribe().wait_for(|()| self.state() == State::Lost).await;
    }
}

impl Session {
    /// Opens a session. On etcd it is a renewed lease: `grace` and `delay` have no effect, and `ttl` is rounded up to
    /// whole seconds, at least 2.
    ///
    /// # Errors
    /// [`Error::Refused`] if a timeout is out of range or every member is full, or any request error.
    pub async fn begin(client: &Client, options: SessionOptions) -> Result<Self, Error> {
        Self::begin_as(Kind::Ordinary, client, options).await
    }

    /// Opens a session that ends `delay` after it becomes unprotected, unless it only waits for locks. For
    /// `conclavectl`, which has killed its program by then.
    ///
    /// # Errors
    /// As for [`Session::begin`].
    #[doc(hidden)]
    pub async fn begin_ending_with_promise(client: &Client, options: SessionOptions) -> Result<Self, Error> {
        Self::begin_as(Kind::EndsWithPromise, client, options).await
    }

    /// Holds an existing lease in the same way. Closing or dropping the result only ends its stream. For the run marker
    /// of `conclavectl`.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lease has ended, [`Error::Refused`] on etcd, or any request error.
    #[doc(hidden)]
    pub async fn attach(client: &Client, lease: i64, options: SessionOptions) -> Result<Self, Error> {
        Self::begin_as(Kind::Attached(lease), client, options).await
    }

    async fn begin_as(kind: Kind, client: &Client, options: SessionOptions) -> Result<Self, Error> {
        let shared = Arc::new(SessionShared {
            heartbeat: StdMutex::default(),
            locks: StdMutex::default(),
            is_emulated: AtomicBool::new(false),
            recoveries: AtomicU64::new(0),
            end_reason: OnceLock::new(),
            changed: watch::Sender::new(()),
        });
        let (close_on_drop, dropped) = tokio::sync::oneshot::channel();
        let closing = Arc::<Notify>::default();
        let options = options.effective();
        let opening =
            keep_alive::begin(client.clone(), kind, options, Arc::clone(&shared), Arc::clone(&closing), dropped);
        let id = client.in_background(Box::pin(opening)).await?;

        let inner = Arc::new(Inner {
            client: client.clone(),
            id,
            shared,
            closing,
            retired: StdMutex::default(),
            _close_on_drop: close_on_drop,
        });
        Ok(Self { inner })
    }

    /// Closes the session for all clones, and waits until its keys are deleted.
    pub async fn close(self) {
        self.inner.closing.notify_one();
        self.ended().await;
    }

    /// Sets the reason that the timeline gives for the keys that end with this session, if it is closed. The first
    /// reason counts. For `conclavectl`.
    #[doc(hidden)]
    pub fn set_end_reason(&self, reason: EndReason) {
        self.inner.shared.end_reason.get_or_init(|| reason);
    }

    /// Tells the cluster that the caller follows [requests to leave](Self::asked_to_leave) for each lock that it acquires
    /// from now on. For the leader loops and `conclavectl`, which have a session for each term.
    #[doc(hidden)]
    pub fn accept_handovers(&self) {
        self.locks().can_hand_over = true;
    }

    /// Completes when a handover asks this session to leave the queue. A wait for the lock then fails, and the caller must
    /// close the session. A holder keeps its lock, and must first stop its work.
    #[doc(hidden)]
    pub async fn asked_to_leave(&self) {
        let mut is_asked = self.locks().is_asked_to_leave.subscribe();
        // `self` owns the sender, so this cannot fail.
        let _ = is_asked.wait_for(|is_asked| *is_asked).await;
    }

    /// Returns whether [`Self::asked_to_leave`] has completed.
    #[doc(hidden)]
    #[must_use]
    pub fn is_asked_to_leave(&self) -> bool {
        *self.locks().is_asked_to_leave.borrow()
    }

    /// Returns the lease ID. Keys attached to it are deleted when the session ends.
    #[must_use]
    pub fn id(&self) -> i64 {
        self.inner.id
    }

    /// Returns the state by the local clock. Accurate even right after the process was paused or the machine suspended.
    #[must_use]
    pub fn state(&self) -> State {
        self.inner.shared.state()
    }

    /// Returns when the session becomes [unprotected](Self::unprotected) unless it is renewed.
    /// For the watchdog of `conclavectl`.
    #[doc(hidden)]
    #[must_use]
    pub fn protected_until(&self) -> Instant {
        Instant::now() + self.protected_for()
    }

    fn protected_for(&self) -> Duration {
        let remaining_ms = |heartbeat: &mut Heartbeat, now_ms| heartbeat.safe_until_ms().saturating_sub(now_ms);
        Duration::from_millis(self.inner.shared.with_heartbeat(remaining_ms))
    }

    /// Completes when the session ends.
    pub async fn ended(&self) {
        self.inner.shared.ended().await;
    }

    /// Completes when other clients may hold the session's locks. Either the session has ended, or it is *unprotected*:
    /// the cluster has not confirmed it recently, though it may still recover.
    pub async fn unprotected(&self) {
        self.unprotected_within(Duration::ZERO).await;
    }

    /// Completes when the session will be unprotected within `notice` unless renewed, for work that takes time to stop.
    /// A `notice` above a third of `grace` can fire on a healthy session.
    pub async fn unprotected_within(&self, notice: Duration) {
        let mut changes = self.inner.shared.changed.subscribe();
        let period = self.protected_period();
        let remaining = || self.protected_for().saturating_sub(notice);
        let is_due = || period.is_none() || self.protected_period() != period || remaining().is_zero();
        let wait = async {
            while !is_due() {
                either(sleep(remaining().min(MAX_TIMER)), changes.changed()).await;
            }
        };
        checked_wait(is_due, wait).await;
    }

    /// Identifies the current period of unbroken protection. Returns `None` unless the session is [`State::Alive`].
    pub(crate) fn protected_period(&self) -> Option<u64> {
        let shared = &self.inner.shared;
        shared.with_heartbeat(|heartbeat, now_ms| {
            (heartbeat.state(now_ms) == State::Alive).then(|| shared.recoveries.load(Relaxed))
        })
    }

    /// Returns an exclusive lock.
    #[must_use]
    pub fn mutex(&self, name: impl Into<String>) -> Mutex {
        Mutex::new(self, name.into())
    }

    /// A lock that either one writer or many readers may hold.
    #[must_use]
    pub fn rw_lock(&self, name: impl Into<String>) -> RwLock {
        RwLock::new(self, name.into())
    }

    /// Returns a lock for up to `permits` holders. All users must pass the same number.
    #[must_use]
    pub fn semaphore(&self, name: impl Into<String>, permits: u32) -> Semaphore {
        Semaphore::new(self, name.into(), permits)
    }

    #[must_use]
    pub fn election(&self, name: impl Into<String>) -> Election {
        Election::new(self, name.into())
    }

    /// Returns the prefix that the cluster stores before this session's keys: that of a Conclave proxy, then the client's namespace.
    /// The prefix of etcd's proxy cannot be known.
    #[must_use]
    pub fn key_prefix(&self) -> Bytes {
        self.locks().key_prefix.clone().unwrap_or_else(|| self.client().namespace.name("").into())
    }

    pub(crate) fn locks(&self) -> std::sync::MutexGuard<'_, LockTable> {
        locked(&self.inner.shared.locks)
    }

    pub(crate) fn is_emulated(&self) -> bool {
        self.inner.shared.is_emulated.load(Relaxed)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.inner.client
    }
}

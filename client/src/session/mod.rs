//! Sessions. Their keys are deleted soon after the holder dies, and the holder knows how long they are guaranteed to
//! remain.

mod fallback;
mod heartbeat;
mod keep_alive;
mod retired;
mod stream;
mod table;
mod timing;

use std::{
    future::pending,
    sync::{
        Arc, Mutex as StdMutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

pub use heartbeat::{Heartbeat, State};
pub(crate) use table::{Events, LockTable};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{Bytes, Client, Election, Error, Mutex, RwLock, Semaphore, locked};

/// Session timeouts.
#[derive(Clone, Copy, Debug)]
pub struct SessionOptions {
    /// Expiry time when the holder goes silent, as in a machine failure or partition. 1 s to 24 h.
    pub ttl: Duration,
    /// Expiry time after the holder's connection closes, as in a process crash. 100 ms to `ttl`. Also the longest that
    /// the holder can rely on the session without a response. With the default of 600 ms, the failure of a member
    /// interrupts the protection of locks, though they are not lost. [`Client::lead`] uses 5 s to avoid that.
    pub grace: Duration,
    /// Extra delay before other clients take over, so that the holder's in-flight requests arrive first. For resources
    /// that cannot check a fencing token.
    pub delay: Duration,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self { ttl: Duration::from_secs(5), grace: Duration::from_millis(600), delay: Duration::ZERO }
    }
}

/// A session, alive until it is closed or its last clone is dropped.
///
/// A task sends heartbeats on a stream to one member. If the stream breaks, it has [`SessionOptions::grace`] to
/// reconnect to another. If the whole cluster is silent, the session lasts for [`SessionOptions::ttl`].
#[derive(Clone)]
pub struct Session {
    inner: Arc<Inner>,
}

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
    /// The origin of the millisecond times in `heartbeat`.
    started: Instant,
    heartbeat: StdMutex<Heartbeat>,
    locks: StdMutex<LockTable>,
    /// The current server lacks the `LockSession` RPC, so `fallback` emulates it.
    is_emulated: AtomicBool,
    /// Signalled on each renewal and when the session ends.
    changed: watch::Sender<()>,
}

impl SessionShared {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Calls `action` with the locked heartbeat state and the current time in milliseconds.
    fn with_heartbeat<T>(&self, action: impl FnOnce(&mut Heartbeat, u64) -> T) -> T {
        action(&mut locked(&self.heartbeat), self.now_ms())
    }

    fn state(&self) -> State {
        self.with_heartbeat(|heartbeat, now_ms| heartbeat.state(now_ms))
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
    /// [`Error::Refused`] if a timeout is out of range, or any request error.
    pub async fn begin(client: &Client, options: SessionOptions) -> Result<Self, Error> {
        let shared = Arc::new(SessionShared {
            started: Instant::now(),
            heartbeat: StdMutex::default(),
            locks: StdMutex::default(),
            is_emulated: AtomicBool::new(false),
            changed: watch::Sender::new(()),
        });
        let (close_on_drop, dropped) = tokio::sync::oneshot::channel();
        let closing = Arc::<Notify>::default();
        let id = keep_alive::begin(client, options, Arc::clone(&shared), Arc::clone(&closing), dropped).await?;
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

    /// Returns the lease ID. Keys attached to it are deleted when the session ends.
    #[must_use]
    pub fn id(&self) -> i64 {
        self.inner.id
    }

    /// Returns the state by the local clock. Accurate even right after a process pause.
    #[must_use]
    pub fn state(&self) -> State {
        self.inner.shared.state()
    }

    /// Returns when the session becomes [unprotected](Self::unprotected) unless it is renewed.
    /// For the watchdog of `conclavectl`.
    #[doc(hidden)]
    #[must_use]
    pub fn protected_until(&self) -> Instant {
        let shared = &self.inner.shared;
        shared.started + Duration::from_millis(shared.with_heartbeat(|heartbeat, _| heartbeat.safe_until_ms()))
    }

    /// Completes when the session ends.
    pub async fn ended(&self) {
        self.inner.shared.ended().await;
    }

    /// Completes when other clients may hold the session's locks. Either the session has ended, or it is *in jeopardy*:
    /// the cluster has not confirmed it recently, though it may still recover.
    pub async fn unprotected(&self) {
        self.unprotected_within(Duration::ZERO).await;
    }

    /// Completes when the session will be in jeopardy within `notice` unless renewed, for work that takes time to stop.
    /// A `notice` above a third of `grace` can fire on a healthy session.
    pub async fn unprotected_within(&self, notice: Duration) {
        let shared = &self.inner.shared;
        let notice_ms = u64::try_from(notice.as_millis()).unwrap_or(u64::MAX);
        let state_after_notice =
            || shared.with_heartbeat(|heartbeat, now_ms| heartbeat.state(now_ms.saturating_add(notice_ms)));
        while state_after_notice() == State::Alive {
            let safe_until_ms = shared.with_heartbeat(|heartbeat, _| heartbeat.safe_until_ms());
            let until = shared.started + Duration::from_millis(safe_until_ms.saturating_sub(notice_ms));
            let mut changes = shared.changed.subscribe();
            tokio::select! {
                () = tokio::time::sleep_until(until) => {}
                changed = changes.changed() => if changed.is_err() { return pending().await },
            }
        }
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

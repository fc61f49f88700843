//! Exclusive and shared locks, granted in arrival order.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::ReleaseRequest,
    etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, compare::CompareResult, request_op::Request},
};

use crate::{
    Error, Session,
    session::PendingRelease,
    txn,
    wait_queue::{self, LockOptions, Share},
};

/// Maximum releases piggybacked on an acquire request. A server may count them towards its transaction size limit.
const MAX_PIGGYBACKED: usize = 8;

/// An exclusive lock. It is not reentrant: requests from the same session queue behind each other.
#[derive(Clone)]
pub struct Mutex(WaitQueue);

/// A lock for one writer or many readers. It is fair: readers wait behind a waiting writer.
#[derive(Clone)]
pub struct RwLock(WaitQueue);

/// A lock that admits a limited number of holders at a time.
#[derive(Clone)]
pub struct Semaphore {
    queue: WaitQueue,
    permits: u32,
}

#[derive(Clone)]
struct WaitQueue {
    session: Session,
    name: String,
}

impl Mutex {
    pub(crate) fn new(session: &Session, name: String) -> Self {
        Self(WaitQueue { session: session.clone(), name })
    }

    /// Waits for the lock. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// [`Error::SessionLost`], or any request error.
    pub async fn lock(&self) -> Result<Guard, Error> {
        self.0.acquire(Share::With(1), false, Bytes::new()).await
    }

    /// Acquires the lock without waiting.
    ///
    /// # Errors
    /// [`Error::Held`] if the lock has a holder or waiter; otherwise the same as [`Mutex::lock`].
    pub async fn try_lock(&self) -> Result<Guard, Error> {
        self.0.acquire(Share::With(1), true, Bytes::new()).await
    }

    pub(crate) async fn lock_with(&self, value: Bytes) -> Result<Guard, Error> {
        self.0.acquire(Share::With(1), false, value).await
    }
}

impl RwLock {
    pub(crate) fn new(session: &Session, name: String) -> Self {
        Self(WaitQueue { session: session.clone(), name })
    }

    /// Acquires shared access after all earlier writers.
    ///
    /// # Errors
    /// Same as [`Mutex::lock`].
    pub async fn read(&self) -> Result<Guard, Error> {
        self.0.acquire(Share::Readers, false, Bytes::new()).await
    }

    /// Acquires exclusive access.
    ///
    /// # Errors
    /// Same as [`Mutex::lock`].
    pub async fn write(&self) -> Result<Guard, Error> {
        self.0.acquire(Share::With(1), false, Bytes::new()).await
    }
}

impl Semaphore {
    pub(crate) fn new(session: &Session, name: String, permits: u32) -> Self {
        Self { queue: WaitQueue { session: session.clone(), name }, permits: permits.max(1) }
    }

    /// Waits for one of the permits.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub async fn acquire(&self) -> Result<Guard, Error> {
        self.queue.acquire(Share::With(self.permits), false, Bytes::new()).await
    }

    /// Acquires a permit without waiting.
    ///
    /// # Errors
    /// Same as [`Mutex::try_lock`].
    pub async fn try_acquire(&self) -> Result<Guard, Error> {
        self.queue.acquire(Share::With(self.permits), true, Bytes::new()).await
    }
}

impl WaitQueue {
    async fn acquire(&self, share: Share, now: bool, value: Bytes) -> Result<Guard, Error> {
        let waiter_id = self.session.waiter_ids().take();
        let piggybacked = PiggybackedReleases::of(&self.session);
        let options = LockOptions { name: &self.name, waiter_id, share, now, value, releases: piggybacked.requests() };
        // Create the guard first, so that the key is released on error or cancellation.
        let key = options.key(&self.session);
        let unresolved = AtomicUsize::new(0);
        let mut guard = Guard {
            session: self.session.clone(),
            key,
            token: 0,
            waiter_id: None,
            is_held: true,
            may_reappear: true,
            unresolved,
        };
        let mut retried = false;
        let response = tokio::select! {
            response = wait_queue::enter(&self.session, options, &mut retried) => response,
            () = self.session.ended() => Err(Error::SessionLost),
        };
        if matches!(response, Ok(_) | Err(Error::Held)) {
            piggybacked.arrived();
            guard.may_reappear = retried;
        }
        match response {
            Ok(token) => {
                guard.token = token;
                guard.waiter_id = (!retried && !self.session.is_plain()).then_some(waiter_id);
                self.session.waiter_ids().held.insert(token, guard.key.clone());
                Ok(guard)
            }
            Err(error) => {
                // Conclave creates no key for a rejected request. With etcd, the key is created before the queue is
                // checked.
                let is_rejected =
                    matches!(error, Error::Refused { .. } | Error::Held) && !self.session.is_plain() && !retried;
                guard.may_reappear &= !is_rejected;
                guard.is_held = !is_rejected && !matches!(error, Error::SessionLost);
                Err(error)
            }
        }
    }
}

/// Releases piggybacked on a request. They are sent separately if it fails.
struct PiggybackedReleases<'a> {
    session: &'a Session,
    releases: Vec<PendingRelease>,
}

impl<'a> PiggybackedReleases<'a> {
    fn of(session: &'a Session) -> Self {
        let max = if session.is_plain() { 0 } else { MAX_PIGGYBACKED };
        Self { session, releases: session.waiter_ids().take_pending_releases(max) }
    }

    fn requests(&self) -> Vec<ReleaseRequest> {
        self.releases.iter().map(|releases| releases.request.clone()).collect()
    }

    fn arrived(mut self) {
        let mut waiter_ids = self.session.waiter_ids();
        self.releases.drain(..).for_each(|releases| waiter_ids.release(releases.number));
    }
}

impl Drop for PiggybackedReleases<'_> {
    fn drop(&mut self) {
        self.releases.drain(..).for_each(|releases| release(self.session, releases));
    }
}

/// Releases a key in the background, unless the session's next acquire request includes it.
fn release(session: &Session, release: PendingRelease) {
    // Without a runtime nothing can be sent; the session ends with its task.
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    session.waiter_ids().leave(release);
    let session = session.clone();
    runtime.spawn(async move {
        let Some(PendingRelease { request, number }) = session.waiter_ids().take_pending_releases(1).pop() else {
            return;
        };
        // Keep retrying: the key blocks other waiters while the session is alive.
        while session.state() != crate::State::Lost {
            match wait_queue::leave(&session, request.clone()).await {
                Ok(_) => return session.waiter_ids().release(number),
                Err(Error::Refused { .. }) => return,
                Err(error) => tracing::debug!(%error, "cannot release the lock now; will retry"),
            }
        }
    });
}

/// Holds a lock until released or dropped.
///
/// Dropping it releases the lock just as quickly, in the background or with the session's next lock request.
/// [`Guard::release`] also reports whether the lock was still held.
#[must_use = "dropping this releases the lock"]
pub struct Guard {
    session: Session,
    key: Bytes,
    token: i64,
    /// The waiter ID, if it can be reused after release.
    waiter_id: Option<u64>,
    is_held: bool,
    /// An abandoned request may create the key again after the release.
    may_reappear: bool,
    /// Fenced writes with an unknown outcome. If any exist, they may precede the release in the log, so the lock passes
    /// on only after the release commits.
    unresolved: AtomicUsize,
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guard").field("key", &self.key).field("token", &self.token).finish_non_exhaustive()
    }
}

impl Guard {
    /// Returns the fencing token. Later holders have higher tokens.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.token
    }

    /// Returns this holder's key, as etcd clients see it.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns a condition that is true only while the lock is held. The guard cannot see the transaction's outcome, so
    /// the next handoff is slightly slower.
    #[must_use]
    pub fn fence(&self) -> Compare {
        self.unresolved.fetch_add(1, Relaxed);
        self.still_held()
    }

    fn still_held(&self) -> Compare {
        txn::created(&self.key, CompareResult::Equal, self.token)
    }

    /// Writes a key only if the lock is still held, even after a process pause. Returns the revision.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lock was lost; otherwise the same as [`Client::put`](crate::Client::put).
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, Error> {
        self.put_request(PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await
    }

    pub(crate) async fn put_request(&self, put: PutRequest) -> Result<i64, Error> {
        let put = RequestOp { request: Some(Request::RequestPut(put)) };
        let txn = TxnRequest { compare: vec![self.still_held()], success: vec![put], failure: Vec::new() };
        self.unresolved.fetch_add(1, Relaxed);
        let response = self.session.client().txn(txn).await;
        if matches!(response, Ok(_) | Err(Error::Refused { .. })) {
            self.unresolved.fetch_sub(1, Relaxed);
        }
        let response = response?;
        if response.succeeded { Ok(response.header.unwrap_or_default().revision) } else { Err(Error::SessionLost) }
    }

    /// Whether the lock is still held. Expiry is reported in advance; a forced release is noticed within about a second.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.session.state() == crate::State::Alive && self.session.waiter_ids().held.contains_key(&self.token)
    }

    /// Completes when the lock may have passed to another client: the session is in jeopardy, or the key was deleted.
    pub async fn unprotected(&self) {
        if !self.is_protected() {
            return;
        }
        tokio::select! {
            () = self.session.unprotected() => {}
            () = self.session.client().deleted(self.key.clone(), self.token) => {
                self.session.waiter_ids().held.remove(&self.token);
            }
        }
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    fn is_resolved(&self) -> bool {
        self.unresolved.load(Relaxed) == 0
    }

    fn request(&self) -> ReleaseRequest {
        ReleaseRequest { key: self.key.clone(), token: self.token, answered: self.is_resolved() }
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lock was already lost, so another client may have held it.
    pub async fn release(mut self) -> Result<(), Error> {
        // On failure, `drop` retries in the background.
        let was_held = wait_queue::leave(&self.session, self.request()).await?;
        self.is_held = false;
        self.session.waiter_ids().release(self.waiter_id);
        if was_held { Ok(()) } else { Err(Error::SessionLost) }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.session.waiter_ids().held.remove(&self.token);
        if self.may_reappear {
            self.session.waiter_ids().retire(self.key.clone());
        }
        if self.is_held {
            release(&self.session, PendingRelease { request: self.request(), number: self.waiter_id });
        }
    }
}

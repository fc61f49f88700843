//! Exclusive and shared locks, granted in arrival order.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::{AcquireLock, LockEvent, lock_event::State},
    etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, compare::CompareResult, request_op::Request},
};
use tonic::Status;

use crate::{
    Error, Session,
    call::{AttemptOutcome, MAX_PAUSE, classify},
    clock::checked_wait,
    session::Events,
    txn,
};

/// An exclusive lock. It is not reentrant: requests from the same session queue behind each other.
#[derive(Clone, Debug)]
pub struct Mutex(WaitQueue);

/// A lock for one writer or many readers. It is fair: readers wait behind a waiting writer.
#[derive(Clone, Debug)]
pub struct RwLock(WaitQueue);

/// A lock that admits a limited number of holders at a time.
#[derive(Clone, Debug)]
pub struct Semaphore {
    queue: WaitQueue,
    permits: u32,
}

#[derive(Clone, Debug)]
struct WaitQueue {
    session: Session,
    name: Bytes,
}

impl Mutex {
    pub(crate) fn new(session: &Session, name: String) -> Self {
        Self(WaitQueue { session: session.clone(), name: name.into() })
    }

    /// Waits for the lock. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// [`Error::SessionLost`]; [`Error::Refused`] if a key under `NAME/` that is not a lock key is in the way; or any request
    /// error.
    pub async fn lock(&self) -> Result<Guard, Error> {
        self.0.acquire(AcquireLock::default()).await
    }

    /// Acquires the lock without waiting.
    ///
    /// # Errors
    /// [`Error::Held`] if the lock has a holder or waiter; otherwise the same as [`Mutex::lock`].
    pub async fn try_lock(&self) -> Result<Guard, Error> {
        self.0.acquire(AcquireLock { no_wait: true, ..Default::default() }).await
    }

    pub(crate) async fn lock_with(&self, value: Bytes) -> Result<Guard, Error> {
        self.0.acquire(AcquireLock { value, ..Default::default() }).await
    }
}

impl RwLock {
    pub(crate) fn new(session: &Session, name: String) -> Self {
        Self(WaitQueue { session: session.clone(), name: name.into() })
    }

    /// Acquires shared access after all earlier writers.
    ///
    /// # Errors
    /// Same as [`Mutex::lock`].
    pub async fn read(&self) -> Result<Guard, Error> {
        self.0.acquire(AcquireLock { shared: true, ..Default::default() }).await
    }

    /// Acquires exclusive access.
    ///
    /// # Errors
    /// Same as [`Mutex::lock`].
    pub async fn write(&self) -> Result<Guard, Error> {
        self.0.acquire(AcquireLock::default()).await
    }
}

impl Semaphore {
    pub(crate) fn new(session: &Session, name: String, permits: u32) -> Self {
        Self { queue: WaitQueue { session: session.clone(), name: name.into() }, permits: permits.max(1) }
    }

    /// Waits for one of the permits.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub async fn acquire(&self) -> Result<Guard, Error> {
        self.queue.acquire(AcquireLock { permits: self.permits, ..Default::default() }).await
    }

    /// Acquires a permit without waiting.
    ///
    /// # Errors
    /// Same as [`Mutex::try_lock`].
    pub async fn try_acquire(&self) -> Result<Guard, Error> {
        self.queue.acquire(AcquireLock { permits: self.permits, no_wait: true, ..Default::default() }).await
    }
}

impl Session {
    /// Waits for a mutex under the key that etcd's clients use, `NAME/SESSION`, for programs that depend on that format.
    ///
    /// Call it once per session and name, and close the session afterwards: after an outage, only closing it is certain
    /// to release the lock. Otherwise, prefer [`Session::mutex`].
    ///
    /// # Errors
    /// Same as [`Mutex::lock`].
    pub async fn lock_with_etcd_key(&self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Guard, Error> {
        let queue = WaitQueue { session: self.clone(), name: name.into() };
        let guard = queue.acquire(AcquireLock { value: value.into(), etcd_key: true, ..Default::default() }).await?;
        // Such programs fence their writes without the guard, so the guard must always assume that a write is in
        // flight.
        guard.unresolved_writes.fetch_add(1, Relaxed);
        Ok(guard)
    }
}

impl WaitQueue {
    async fn acquire(&self, request: AcquireLock) -> Result<Guard, Error> {
        loop {
            let (id, events) =
                self.session.locks().acquire(AcquireLock { name: self.name.clone(), ..request.clone() })?;
            // Create the guard first, so that a cancellation releases the key.
            let session = self.session.clone();
            let mut guard =
                Guard { session, id, events, grant: LockEvent::default(), unresolved_writes: AtomicUsize::new(0) };

            let decided = guard.events.wait_for(|event| !matches!(event.state(), State::Unspecified | State::Waiting));
            let event = decided.await.map_err(|_| Error::SessionLost)?.clone();
            match event.state() {
                State::Held => {
                    guard.grant = event;
                    return Ok(guard);
                }
                State::Busy => return Err(Error::Held),
                State::Rejected => {
                    let status = Status::new(event.code.into(), event.message);
                    if classify(&status) != AttemptOutcome::NotDone {
                        return Err(Error::rejected(&status));
                    }
                    // The member was only busy or unavailable, so queue again.
                    tokio::time::sleep(MAX_PAUSE).await;
                }
                _ => return Err(Error::SessionLost),
            }
        }
    }
}

/// Holds a lock until released or dropped.
///
/// Dropping it releases the lock as quickly as [`Guard::release`], but does not report whether it was still held.
#[must_use = "dropping this releases the lock"]
pub struct Guard {
    session: Session,
    /// The acquisition's ID in the session's lock table.
    id: u64,
    /// The acquisition's latest event. The channel closes when the acquisition ends.
    events: Events,
    /// The event that granted the lock.
    grant: LockEvent,
    /// The number of writes under this lock whose outcome is unknown. If it is 0 at the release, the member may grant
    /// the lock to the next waiter before the release commits. Otherwise the member waits for the commit, because such
    /// a write could still be applied until then.
    unresolved_writes: AtomicUsize,
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guard").field("key", &self.grant.key).field("token", &self.grant.token).finish_non_exhaustive()
    }
}

impl Guard {
    /// Returns the fencing token. Later holders have higher tokens.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.grant.token
    }

    /// Returns the store's revision at the time of the grant.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.grant.revision
    }

    /// Returns this holder's key, as etcd clients see it.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.grant.key
    }

    /// Returns a condition that is true only while the lock is held. The guard cannot see the transaction's outcome, so
    /// the next waiter gets the lock only once the release has committed, which is slightly slower.
    #[must_use]
    pub fn fence(&self) -> Compare {
        self.unresolved_writes.fetch_add(1, Relaxed);
        self.still_held()
    }

    fn still_held(&self) -> Compare {
        txn::created(&self.grant.key, CompareResult::Equal, self.grant.token)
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
        self.unresolved_writes.fetch_add(1, Relaxed);
        // Even a refusal resolves nothing: it may answer a retry, while the first attempt is still on its way.
        let response = self.session.client().txn(txn).await?;
        self.unresolved_writes.fetch_sub(1, Relaxed);

        if !response.succeeded {
            // The member's own report may arrive later, and the guard must not look protected until then.
            self.mark_lost();
            return Err(Error::SessionLost);
        }
        Ok(response.header.unwrap_or_default().revision)
    }

    fn mark_lost(&self) {
        self.session.locks().record(LockEvent { id: self.id, state: State::Lost.into(), ..Default::default() });
    }

    /// Whether the lock is still held. This turns false before the session can expire. If another client deletes the
    /// key, it turns false as soon as the member applies the deletion, or within a second on etcd.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        // The channel closes when the acquisition ends.
        self.session.state() == crate::State::Alive && self.events.has_changed().is_ok()
    }

    /// Completes when the lock may have passed to another client: the cluster has not confirmed the session recently,
    /// or the key was deleted.
    pub async fn unprotected(&self) {
        tokio::select! {
            () = self.session.unprotected() => {}
            () = self.lost() => {}
        }
    }

    /// Completes when the lock is known to be lost for good. To stop work in time, use [`Guard::unprotected`].
    pub async fn lost(&self) {
        let mut events = self.events.clone();
        // The channel closes when the acquisition ends.
        let closed = async { while events.changed().await.is_ok() {} };
        tokio::select! {
            () = checked_wait(|| self.events.has_changed().is_err(), closed) => {}
            // If the client emulates locks, as on etcd, it checks their keys only once a second. A watch is quicker.
            () = self.session.client().deleted(self.key().clone(), self.token()), if self.session.is_emulated() => {
                self.mark_lost();
            }
        }
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    fn send_release(&self) {
        let mut locks = self.session.locks();
        let writes_completed = self.unresolved_writes.load(Relaxed) == 0;
        locks.release(self.id, writes_completed);
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lock was already lost, so another client may have held it. After [`Error::Deadline`],
    /// the session still releases it.
    pub async fn release(mut self) -> Result<(), Error> {
        self.send_release();
        let deadline = self.session.client().options().deadline;
        let released = self.events.wait_for(|event| event.state() == State::Released);
        match tokio::time::timeout(deadline, released).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::SessionLost),
            Err(_) => Err(Error::Deadline),
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.send_release();
    }
}

//! Exclusive and shared locks, granted in arrival order.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::ReleaseRequest,
    etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest, compare::CompareResult, request_op::Request},
};

use crate::{
    Error, Session,
    line::{self, Share, Wish},
    session::Left,
    txn,
};

/// Maximum releases piggybacked on an acquire request. A server may count them towards its transaction size limit.
const MAX_ALONG: usize = 8;

/// An exclusive lock. It is not reentrant: requests from the same session queue behind each other.
#[derive(Clone)]
pub struct Mutex(Line);

/// A lock for one writer or many readers. It is fair: readers wait behind a waiting writer.
#[derive(Clone)]
pub struct RwLock(Line);

/// A lock that a number of holders may have at a time.
#[derive(Clone)]
pub struct Semaphore {
    line: Line,
    permits: u32,
}

#[derive(Clone)]
struct Line {
    session: Session,
    name: String,
}

impl Mutex {
    pub(crate) fn new(session: &Session, name: String) -> Self {
        Self(Line { session: session.clone(), name })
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
        Self(Line { session: session.clone(), name })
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
        Self { line: Line { session: session.clone(), name }, permits: permits.max(1) }
    }

    /// Waits for one of the permits.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub async fn acquire(&self) -> Result<Guard, Error> {
        self.line.acquire(Share::With(self.permits), false, Bytes::new()).await
    }

    /// Acquires a permit without waiting.
    ///
    /// # Errors
    /// Same as [`Mutex::try_lock`].
    pub async fn try_acquire(&self) -> Result<Guard, Error> {
        self.line.acquire(Share::With(self.permits), true, Bytes::new()).await
    }
}

impl Line {
    async fn acquire(&self, share: Share, now: bool, value: Bytes) -> Result<Guard, Error> {
        let place = self.session.places().take();
        let along = Along::of(&self.session);
        let wish = Wish { name: &self.name, place, share, now, value, left: along.requests() };
        // Create the guard first, so that the key is released on error or cancellation.
        let key = wish.key(&self.session);
        let unanswered = AtomicUsize::new(0);
        let mut guard = Guard {
            session: self.session.clone(),
            key,
            token: 0,
            place: None,
            is_held: true,
            may_reappear: true,
            unanswered,
        };
        let mut retried = false;
        let answer = tokio::select! {
            answer = line::enter(&self.session, wish, &mut retried) => answer,
            () = self.session.ended() => Err(Error::SessionLost),
        };
        if matches!(answer, Ok(_) | Err(Error::Held)) {
            along.arrived();
            guard.may_reappear = retried;
        }
        match answer {
            Ok(token) => {
                guard.token = token;
                guard.place = (!retried && !self.session.is_plain()).then_some(place);
                self.session.places().held.insert(token, guard.key.clone());
                Ok(guard)
            }
            Err(error) => {
                // Conclave creates no key for a rejected request. With etcd, the key is created before the queue is
                // checked.
                let is_refused =
                    matches!(error, Error::Refused { .. } | Error::Held) && !self.session.is_plain() && !retried;
                guard.may_reappear &= !is_refused;
                guard.is_held = !is_refused && !matches!(error, Error::SessionLost);
                Err(error)
            }
        }
    }
}

/// Releases piggybacked on a request. They are sent separately if it fails.
struct Along<'a> {
    session: &'a Session,
    left: Vec<Left>,
}

impl<'a> Along<'a> {
    fn of(session: &'a Session) -> Self {
        let most = if session.is_plain() { 0 } else { MAX_ALONG };
        Self { session, left: session.places().take_left(most) }
    }

    fn requests(&self) -> Vec<ReleaseRequest> {
        self.left.iter().map(|left| left.request.clone()).collect()
    }

    fn arrived(mut self) {
        let mut places = self.session.places();
        self.left.drain(..).for_each(|left| places.give_back(left.number));
    }
}

impl Drop for Along<'_> {
    fn drop(&mut self) {
        self.left.drain(..).for_each(|left| give_back(self.session, left));
    }
}

/// Releases a key in the background, unless the session's next acquire request includes it.
fn give_back(session: &Session, left: Left) {
    // Without a runtime nothing can be sent; the session ends with its task.
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    session.places().leave(left);
    let session = session.clone();
    runtime.spawn(async move {
        let Some(Left { request, number }) = session.places().take_left(1).pop() else { return };
        // Keep retrying: the key blocks other waiters while the session is alive.
        while session.state() != crate::State::Lost {
            match line::leave(&session, request.clone()).await {
                Ok(_) => return session.places().give_back(number),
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
    place: Option<u64>,
    is_held: bool,
    /// An abandoned request may create the key again after the release.
    may_reappear: bool,
    /// Fenced writes with an unknown outcome. If any exist, they may precede the release in the log, so the lock passes
    /// on only after the release commits.
    unanswered: AtomicUsize,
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
        self.unanswered.fetch_add(1, Relaxed);
        self.is_held_still()
    }

    fn is_held_still(&self) -> Compare {
        txn::created(&self.key, CompareResult::Equal, self.token)
    }

    /// Writes a key only if the lock is still held, even after a process pause. Returns the revision.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lock was lost; otherwise the same as [`Client::put`](crate::Client::put).
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64, Error> {
        self.put_whole(PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await
    }

    pub(crate) async fn put_whole(&self, put: PutRequest) -> Result<i64, Error> {
        let put = RequestOp { request: Some(Request::RequestPut(put)) };
        let txn = TxnRequest { compare: vec![self.is_held_still()], success: vec![put], failure: Vec::new() };
        self.unanswered.fetch_add(1, Relaxed);
        let answer = self.session.client().txn(txn).await;
        if matches!(answer, Ok(_) | Err(Error::Refused { .. })) {
            self.unanswered.fetch_sub(1, Relaxed);
        }
        let answer = answer?;
        if answer.succeeded { Ok(answer.header.unwrap_or_default().revision) } else { Err(Error::SessionLost) }
    }

    /// Whether the lock is still held. Expiry is reported in advance; a forced release is noticed within about a second.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.session.state() == crate::State::Alive && self.session.places().held.contains_key(&self.token)
    }

    /// Completes when the lock may have passed to another client: the session is in jeopardy, or the key was deleted.
    pub async fn unprotected(&self) {
        if !self.is_protected() {
            return;
        }
        tokio::select! {
            () = self.session.unprotected() => {}
            () = self.session.client().deleted(self.key.clone(), self.token) => {
                self.session.places().held.remove(&self.token);
            }
        }
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    fn is_answered(&self) -> bool {
        self.unanswered.load(Relaxed) == 0
    }

    fn request(&self) -> ReleaseRequest {
        ReleaseRequest { key: self.key.clone(), token: self.token, answered: self.is_answered() }
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lock was already lost, so another client may have held it.
    pub async fn release(mut self) -> Result<(), Error> {
        // On failure, `drop` retries in the background.
        let was_held = line::leave(&self.session, self.request()).await?;
        self.is_held = false;
        self.session.places().give_back(self.place);
        if was_held { Ok(()) } else { Err(Error::SessionLost) }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.session.places().held.remove(&self.token);
        if self.may_reappear {
            self.session.places().retire(self.key.clone());
        }
        if self.is_held {
            give_back(&self.session, Left { request: self.request(), number: self.place });
        }
    }
}

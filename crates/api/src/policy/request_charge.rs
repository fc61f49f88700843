//! Charges incoming requests to the *budget*, the limit on the memory that a member holds for clients.
//!
//! A transport that knows a request's size reserves all of it before reading the body, and waits if it does not fit.
//! Otherwise the transport grows the charge as bytes arrive, and rejects the request once they do not fit.
//!
//! Over HTTP/2, the client keeps sending during a wait, until the stream's flow control window is full. These *unread*
//! bytes are outside the budget, so they have limits of their own.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use conclave_state::{
    error::Error,
    memory::{Backlog, Budget, Charge, Exhausted, Pending, Pool, UNCHARGED_BYTES},
};

use super::budget::MemoryWait;
use crate::{Api, Status};

/// HTTP/2's receive window for a stream: half of the largest request, so that large requests do not stall.
pub const STREAM_WINDOW: u32 = 1 << 20;
/// The same for a connection.
pub const CONNECTION_WINDOW: u32 = 4 * STREAM_WINDOW;

/// Unread bytes also use up the connection's window. If they filled it, the client could send neither lease renewals
/// nor the rest of the requests that hold the memory, so that memory would not be freed.
const MAX_CONNECTION_UNREAD_BYTES: usize = (CONNECTION_WINDOW - STREAM_WINDOW) as usize;
const MAX_MEMBER_UNREAD_BYTES: usize = 32 << 20;

/// The memory of the request that a call is receiving.
pub struct RequestCharge {
    charge: Charge,
    /// The same bytes in the connection's backlog: memory that only the client can free.
    pending: Pending,
}

impl RequestCharge {
    #[must_use]
    pub fn new(memory: &Budget, backlog: &Backlog) -> Self {
        Self { charge: memory.empty(Pool::Requests), pending: backlog.add(0) }
    }

    /// Grows to `bytes` without waiting.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if that does not fit.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), Status> {
        self.try_grow_to(bytes).map_err(reject)
    }

    /// Like [`Self::grow_to`], for a caller that will not reject the request.
    ///
    /// # Errors
    /// Fails if `bytes` do not fit.
    pub fn try_grow_to(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if bytes > UNCHARGED_BYTES {
            self.charge.grow_to(bytes)?;
            self.pending.set(self.charge.bytes());
        }
        Ok(())
    }

    /// Waits until a body of `bytes` fits. This charge must still be empty. Otherwise two requests could each wait for
    /// the memory that the other holds.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if it does not fit in time.
    pub async fn reserve(&mut self, api: &Api, bytes: usize) -> Result<(), Status> {
        let mut wait = MemoryWait::new(api);
        while let Err(exhausted) = self.try_grow_to(bytes) {
            wait.pause(exhausted.into()).await.map_err(|_| reject(exhausted))?;
        }
        Ok(())
    }

    /// Like [`Self::reserve`], for HTTP/2. There the body keeps arriving, outside the budget, until its window is full.
    ///
    /// # Errors
    /// Also fails if too many bytes wait on its connection or on the member.
    pub async fn reserve_in_window(&mut self, api: &Api, bytes: usize) -> Result<(), Status> {
        let Err(exhausted) = self.try_grow_to(bytes) else { return Ok(()) };

        let backlog = self.pending.backlog().clone();
        let unread_bytes = bytes.min(STREAM_WINDOW as usize);
        // These two guards keep the bytes counted until the wait below has ended.
        let on_connection = Unread::add(backlog.unread(), unread_bytes, MAX_CONNECTION_UNREAD_BYTES);
        let on_member = Unread::add(&api.admission.unread, unread_bytes, MAX_MEMBER_UNREAD_BYTES);
        if on_connection.is_none() || on_member.is_none() {
            return Err(reject(exhausted));
        }
        self.reserve(api, bytes).await
    }

    /// The request is complete, and no longer waits for the client.
    #[must_use]
    pub fn complete(self) -> Charge {
        self.charge
    }
}

/// Builds the error for a request that does not fit. Its text must be exactly etcd's, because clients match it to know
/// that a retry is safe. The exhausted limit is therefore named in the response's metadata instead.
fn reject(Exhausted { flag, limit, .. }: Exhausted) -> Status {
    static REJECTED: AtomicU64 = AtomicU64::new(0);
    let rejected = REJECTED.fetch_add(1, Relaxed) + 1;
    if rejected.is_power_of_two() {
        tracing::warn!(flag, limit, rejected, "memory for requests is exhausted; rejecting large requests");
    }
    Status::from(Error::RequestTooManyRequests).with_limit(flag, limit)
}

/// Counts the bytes of a waiting request in a total, until dropped.
struct Unread<'a> {
    total: &'a AtomicUsize,
    bytes: usize,
}

impl<'a> Unread<'a> {
    /// Returns `None` if the total would exceed `max_bytes`. Dropping the unused guard then undoes the addition.
    fn add(total: &'a AtomicUsize, bytes: usize, max_bytes: usize) -> Option<Self> {
        let before = total.fetch_add(bytes, Relaxed);
        let unread = Self { total, bytes };
        (before + bytes <= max_bytes).then_some(unread)
    }
}

impl Drop for Unread<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

//! Room for messages whose clients take their time, on the way in and on the way out.
//!
//! gRPC wants the length of a message before the message, so a list is made before it is sent, and stays in memory until its
//! client took it. Clients that ask for much and read nothing would fill the memory; so would those that begin large requests
//! and do not end them. So no long read begins, and no request that comes in parts goes on, while those before it hold all the
//! room. What is held above it is bounded too: by the readers, each of which makes one reply at a time, and by the largest
//! request.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::error::Error;

/// What the services of a member share.
#[derive(Clone, Debug)]
pub struct Rooms {
    pub replies: Arc<Room>,
    pub requests: Arc<Room>,
}

#[derive(Debug)]
pub struct Room {
    held: AtomicUsize,
    most: usize,
}

/// What one message takes of the room, until this is dropped with it.
pub struct Held {
    room: Arc<Room>,
    bytes: usize,
}

impl Room {
    /// For `most` bytes.
    #[must_use]
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { held: AtomicUsize::new(0), most })
    }

    #[must_use]
    pub fn capacity(&self) -> usize {
        self.most
    }

    /// Whether there is any left.
    ///
    /// # Errors
    /// `RequestTooManyRequests` if there is none.
    pub fn check(&self) -> Result<(), Error> {
        if self.held.load(Relaxed) < self.most { Ok(()) } else { Err(Error::RequestTooManyRequests) }
    }

    pub fn hold(self: &Arc<Self>, bytes: usize) -> Held {
        self.held.fetch_add(bytes, Relaxed);
        Held { room: Arc::clone(self), bytes }
    }
}

impl Held {
    pub fn grow(&mut self, bytes: usize) {
        self.room.held.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.room.held.fetch_sub(self.bytes, Relaxed);
    }
}

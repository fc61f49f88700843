//! Counts the memory that waits for one connection's client, and the client's progress.
//!
//! Each buffer that waits for the client holds a [`Pending`], which adds its size to the connection's [`Backlog`]. A
//! task in `api` waits for the backlog to become large ([`Backlog::poll_large`]), and then checks whether the client
//! still sends or receives ([`Backlog::take_transferred`]). A stalled connection can then be closed when other clients
//! need the memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;

/// The bytes that only this connection's client can free, by reading responses or finishing requests. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub struct Backlog(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The size of the backlog: the sum of all its [`Pending`] parts.
    pending: AtomicUsize,
    transferred: AtomicUsize,
    unread: AtomicUsize,
    /// Wakes the task that waits in [`Backlog::poll_large`].
    monitor: AtomicWaker,
}

/// A part of a backlog, until this is dropped.
#[derive(Debug)]
pub struct Pending {
    backlog: Backlog,
    bytes: usize,
}

impl Backlog {
    /// A smaller backlog is not worth closing a connection for.
    pub const LARGE_BYTES: usize = 32 << 10;

    #[must_use]
    pub fn add(&self, bytes: usize) -> Pending {
        let mut pending = Pending { backlog: self.clone(), bytes: 0 };
        pending.set(bytes);
        pending
    }

    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.0.pending.load(Relaxed)
    }

    /// The bytes of requests that wait for memory. They are no part of the backlog, because the client cannot free them.
    #[must_use]
    pub fn unread(&self) -> &AtomicUsize {
        &self.0.unread
    }

    /// Records that the client sent or received bytes.
    #[inline]
    pub fn record_transfer(&self, bytes: usize) {
        self.0.transferred.fetch_add(bytes, Relaxed);
    }

    /// Returns the bytes transferred since the previous call.
    #[inline]
    pub fn take_transferred(&self) -> usize {
        self.0.transferred.swap(0, Relaxed)
    }

    /// Ready when the backlog has at least [`Self::LARGE_BYTES`]. Only one task may wait.
    pub fn poll_large(&self, cx: &Context<'_>) -> Poll<()> {
        self.0.monitor.register(cx.waker());
        if self.bytes() >= Self::LARGE_BYTES { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Pending {
    #[must_use]
    #[inline]
    pub fn backlog(&self) -> &Backlog {
        &self.backlog
    }

    pub fn set(&mut self, bytes: usize) {
        let counts = &self.backlog.0;
        if bytes > self.bytes {
            let added = bytes - self.bytes;
            if counts.pending.fetch_add(added, Relaxed) + added >= Backlog::LARGE_BYTES {
                counts.monitor.wake();
            }
        } else if bytes < self.bytes {
            counts.pending.fetch_sub(self.bytes - bytes, Relaxed);
        }
        self.bytes = bytes;
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.set(0);
    }
}

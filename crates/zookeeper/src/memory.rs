//! Makes large requests and replies wait for the member's memory budget ([`MemoryQueue`]), and lets connections that
//! send the same reply share one copy of it ([`SharedBodies`]).
//!
//! The budget wakes no task when memory is freed. A connection that waits here must therefore poll again on a timer
//! (`connection::RETRY_MS`). A client that stops reading cannot block others: the budget counts each failed charge as a
//! shortage, and during a shortage the server closes the stalled connections that hold memory.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex, OnceLock, Weak},
    task::{Context, Poll, Waker},
};

use conclave_state::{
    memory::{Budget, Charge, Pool},
    znode::Stat,
};

use crate::{codec::Projection, lock};

/// Only the waiter at the front of a queue may try to charge the budget. After this many failed attempts, it moves to
/// the back. Otherwise a large charge that does not fit would keep blocking smaller ones that do.
const ATTEMPTS_PER_TURN: u32 = 50;

/// Grants one pool's memory in the order of arrival.
pub(crate) struct MemoryQueue {
    budget: Budget,
    pool: Pool,
    /// The waker of each waiter, by ticket number. The lowest number is the front of the queue. A connection has at
    /// most one ticket.
    waiting: Mutex<BTreeMap<u64, Waker>>,
}

/// A place in a queue. Dropping it leaves the queue, and wakes the waiter that is then at the front.
struct Ticket<'q> {
    queue: &'q MemoryQueue,
    number: u64,
}

impl MemoryQueue {
    pub(crate) fn new(budget: Budget, pool: Pool) -> Self {
        Self { budget, pool, waiting: Mutex::default() }
    }

    pub(crate) fn waiting(&self) -> usize {
        lock(&self.waiting).len()
    }

    /// Waits until `bytes` can be charged to the pool. There is no timeout, and the caller must poll on a timer.
    pub(crate) async fn reserve(&self, bytes: usize) -> Charge {
        let mut ticket: Option<Ticket<'_>> = None;
        let mut failed_attempts = 0_u32;
        poll_fn(|cx| {
            let front = lock(&self.waiting).keys().next().copied();
            let has_turn = match &ticket {
                Some(ticket) => front == Some(ticket.number),
                // A new caller may try at once only if the queue is empty.
                None => front.is_none(),
            };
            if has_turn {
                if let Ok(charge) = self.budget.charge(self.pool, bytes) {
                    return Poll::Ready(charge);
                }
                failed_attempts += 1;
            }
            if ticket.is_none() || failed_attempts == ATTEMPTS_PER_TURN {
                failed_attempts = 0;
                // Go to the back of the queue. This drops any earlier ticket, which wakes the next waiter.
                ticket = Some(self.join(cx));
            }
            Poll::Pending
        })
        .await
    }

    fn join(&self, cx: &Context<'_>) -> Ticket<'_> {
        let mut waiting = lock(&self.waiting);
        let number = waiting.keys().next_back().map_or(0, |last| last + 1);
        waiting.insert(number, cx.waker().clone());
        Ticket { queue: self, number }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut waiting = lock(&self.queue.waiting);
        waiting.remove(&self.number);
        if let Some(first) = waiting.values().next() {
            first.wake_by_ref();
        }
    }
}

/// The body of a large reply. Its memory is reserved before it is encoded.
#[derive(Clone)]
pub(crate) struct Body(Arc<Reserved>);

struct Reserved {
    bytes: OnceLock<Vec<u8>>,
    charge: Charge,
}

impl Body {
    pub(crate) fn new(charge: Charge) -> Self {
        Self(Arc::new(Reserved { bytes: OnceLock::new(), charge }))
    }

    pub(crate) fn is_encoded(&self) -> bool {
        self.0.bytes.get().is_some()
    }

    /// Fills the body by calling `write`, unless a connection that shares the body has already done so.
    pub(crate) fn encode(&self, write: impl FnOnce(&mut Vec<u8>)) {
        self.0.bytes.get_or_init(|| {
            let mut bytes = Vec::with_capacity(self.0.charge.bytes());
            write(&mut bytes);
            bytes
        });
    }
}

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes.get().expect("a body is encoded before it is sent")
    }
}

/// The bodies that connections are sending. After a change, every watcher of a znode asks for the same one.
pub(crate) struct SharedBodies {
    pub(crate) memory: MemoryQueue,
    index: Mutex<Index>,
}

#[derive(Default)]
struct Index {
    /// The latest body for each kind of read and path. The `Stat` identifies the version of the znode in the body. The
    /// reference is weak, so a body is freed once every connection has sent it, and leaves a dead entry here.
    bodies: BTreeMap<(Projection, String), (Stat, Weak<Reserved>)>,
    /// The dead entries are removed when `bodies` reaches this length: twice its length after the previous removal.
    prune_at_len: usize,
}

impl SharedBodies {
    pub(crate) fn new(budget: Budget) -> Self {
        Self { memory: MemoryQueue::new(budget, Pool::Replies), index: Mutex::default() }
    }

    /// Returns the body for this version of a znode, or waits for the memory for a new one.
    /// The body may still be empty, so the caller must call [`Body::encode`] before sending it.
    pub(crate) async fn get(&self, key: &(Projection, String), stat: Stat, bytes: usize) -> Body {
        let mut reserving = pin!(self.memory.reserve(bytes));
        poll_fn(|cx| {
            // Look again at every poll, because another connection may have created the body during the wait.
            let mut index = lock(&self.index);
            let known = index.bodies.get(key).filter(|(version, _)| *version == stat);
            if let Some(body) = known.and_then(|(_, body)| body.upgrade()) {
                return Poll::Ready(Body(body));
            }

            let charge = std::task::ready!(reserving.as_mut().poll(cx));
            let body = Body::new(charge);
            if index.bodies.len() >= index.prune_at_len {
                index.bodies.retain(|_, (_, body)| body.strong_count() > 0);
                index.prune_at_len = 2 * index.bodies.len();
            }
            index.bodies.insert(key.clone(), (stat, Arc::downgrade(&body.0)));
            Poll::Ready(body)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_goes_to_the_first_waiter_until_its_turn_ends() {
        let budget = Budget::new(1_600, 800, 800);
        let queue = MemoryQueue::new(budget.clone(), Pool::Replies);
        let cx = &mut Context::from_waker(Waker::noop());
        let held = budget.force(Pool::Replies, 500);
        let mut large = pin!(queue.reserve(600));
        let mut small = pin!(queue.reserve(100));

        for _ in 0..ATTEMPTS_PER_TURN {
            assert!(large.as_mut().poll(cx).is_pending() && small.as_mut().poll(cx).is_pending());
        }
        assert!(large.as_mut().poll(cx).is_pending() && small.as_mut().poll(cx).is_ready());

        drop(held);
        assert!(large.as_mut().poll(cx).is_ready());
        assert_eq!((queue.waiting(), budget.used()), (0, 0));
    }
}

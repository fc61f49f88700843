//! Makes large requests and replies wait for the member's memory budget, and shares equal replies.
//!
//! The budget signals nothing when memory is freed, so a waiting connection polls again after a short pause. Each failed
//! attempt counts as a shortage, which closes the stalled connections that hold the memory.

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

/// The first in a queue goes to its end after so many attempts, because a smaller charge may fit.
const ATTEMPTS_PER_TURN: u32 = 50;

/// Grants one pool's memory in the order of arrival.
pub(crate) struct MemoryQueue {
    budget: Budget,
    pool: Pool,
    /// By ticket. A connection has at most one.
    waiting: Mutex<BTreeMap<u64, Waker>>,
}

/// A place in a queue, until it is dropped.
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

    pub(crate) async fn reserve(&self, bytes: usize) -> Charge {
        let mut ticket: Option<Ticket<'_>> = None;
        let mut attempts = 0_u32;
        poll_fn(|cx| {
            // It is this caller's turn if it has the first ticket, or if nobody waits.
            let first = lock(&self.waiting).keys().next().copied();
            if first == ticket.as_ref().map(|ticket| ticket.number) {
                if let Ok(charge) = self.budget.charge(self.pool, bytes) {
                    return Poll::Ready(charge);
                }
                attempts += 1;
            }
            if ticket.is_none() || attempts == ATTEMPTS_PER_TURN {
                attempts = 0;
                // This drops any earlier ticket, which wakes the next waiter.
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

    /// Does nothing if another reader was first.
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
    bodies: BTreeMap<(Projection, String), (Stat, Weak<Reserved>)>,
    /// Entries of sent bodies are removed at this size, so they never outnumber the others for long.
    sweep_at: usize,
}

impl SharedBodies {
    pub(crate) fn new(budget: Budget) -> Self {
        Self { memory: MemoryQueue::new(budget, Pool::Replies), index: Mutex::default() }
    }

    /// Returns the body for this version of a znode, or waits for the memory for a new one.
    pub(crate) async fn get(&self, key: &(Projection, String), stat: Stat, bytes: usize) -> Body {
        let mut reserving = pin!(self.memory.reserve(bytes));
        poll_fn(|cx| {
            let mut index = lock(&self.index);
            let known = index.bodies.get(key).filter(|(version, _)| *version == stat);
            if let Some(body) = known.and_then(|(_, body)| body.upgrade()) {
                return Poll::Ready(Body(body));
            }

            let body = Body::new(std::task::ready!(reserving.as_mut().poll(cx)));
            if index.bodies.len() >= index.sweep_at {
                index.bodies.retain(|_, (_, body)| body.strong_count() > 0);
                index.sweep_at = 2 * index.bodies.len();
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

//! The way into one of node's threads: many may push, one takes everything that waits at once.
//!
//! A push wakes the thread only if it sleeps, so under load a hand-over costs one uncontended lock. The queue itself has
//! no bound: each use of it says what bounds it (proposals and reads are bounded by the mailboxes' slots, batches and
//! committed entries by what raft may have uncommitted, messages by [`Queue::offer`]).
//!
//! To wake a thread costs more than a step of raft, in time as in CPU. So a thread that sleeps may be *stood in for*: who
//! hands something over does the step himself ([`Queue::attend`]). One at a time has the turn, and items are taken in
//! their order whoever takes them (`tests::schedules`). Under load the thread is awake, and is a stage of a pipeline.

use std::{
    sync::{Arc, OnceLock, PoisonError, Weak},
    time::Duration,
};

use crate::handover::{Condvar, Mutex, MutexGuard};

/// Steps of who stands in: for what he brought, and for what that led to. The rest is the thread's.
const STEPS: usize = 2;

#[derive(Debug)]
struct Inner<T> {
    items: Vec<T>,
    /// The thread waits, and nobody has had a reason to wake it.
    sleeping: bool,
    /// Somebody stands in for it. It is woken when that is over, if need be.
    lent: bool,
    closed: bool,
}

#[derive(Debug)]
pub(super) struct Queue<T> {
    inner: Mutex<Inner<T>>,
    arrived: Condvar,
    step: OnceLock<Weak<dyn Step<T>>>,
}

/// What the thread of a queue does with what it took, for who stands in.
pub(super) trait Step<T>: Send + Sync {
    /// Leaves `items` empty. True: the thread has more to do than it knew when it went to sleep.
    fn step(&self, items: &mut Vec<T>) -> bool;
}

/// What [`Queue::take`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    Some,
    /// Nothing came in time, or who stood in wants the thread to look.
    Nothing,
    /// Closed and empty: nothing will come any more.
    Closed,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        let inner = Inner { items: Vec::new(), sleeping: false, lent: false, closed: false };
        Self { inner: Mutex::new(inner), arrived: Condvar::new(), step: OnceLock::new() }
    }

    /// From now on its thread may be stood in for. Once that is told [`Taken::Closed`], nobody else holds `step`.
    pub(super) fn allow(&self, step: &Arc<impl Step<T> + 'static>) {
        let step: Weak<_> = Arc::downgrade(step);
        assert!(self.step.set(step).is_ok(), "a queue has one thread");
    }

    /// Runs `hand_over`. If the thread sleeps, what is pushed meanwhile does not wake it, and is then dealt with here.
    pub(super) fn attend<R>(&self, hand_over: impl FnOnce() -> R) -> R {
        let Some(step) = self.borrow_turn() else { return hand_over() };
        let outcome = hand_over();
        let (mut inner, mut more) = (self.lock(), false);
        for _ in 0..STEPS {
            if inner.items.is_empty() {
                break;
            }
            let mut items = std::mem::take(&mut inner.items);
            drop(inner);
            more = step.step(&mut items);
            inner = self.lock();
        }
        drop(step);
        inner.lent = false;
        inner.sleeping &= !more && inner.items.is_empty();
        let wake = !inner.sleeping;
        drop(inner);
        if wake {
            self.arrived.notify_one();
        }
        outcome
    }

    fn borrow_turn(&self) -> Option<Arc<dyn Step<T>>> {
        let mut inner = self.lock();
        let step = self.step.get().filter(|_| inner.sleeping && !inner.lent)?.upgrade()?;
        inner.lent = true;
        Some(step)
    }

    pub(super) fn len(&self) -> usize {
        self.lock().items.len()
    }

    /// Takes the oldest items, at most `count`, without waiting.
    pub(super) fn take_first(&self, count: usize) -> Vec<T> {
        let items = &mut self.lock().items;
        items.drain(..count.min(items.len())).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().items.is_empty()
    }

    /// A thread that panics with the lock held takes the process down, so a poisoned lock is never used for long.
    fn lock(&self) -> MutexGuard<'_, Inner<T>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False if the queue is closed: the item is dropped, because its thread is gone.
    pub(super) fn push(&self, item: T) -> bool {
        self.offer(item, usize::MAX)
    }

    /// As [`Queue::push`], and refuses when `bound` items wait.
    pub(super) fn offer(&self, item: T, bound: usize) -> bool {
        self.offer_all([item], bound) == 1
    }

    /// As [`Queue::offer`] for several at once, with one wake. Comes back with how many were taken.
    pub(super) fn offer_all(&self, items: impl IntoIterator<Item = T>, bound: usize) -> usize {
        let mut inner = self.lock();
        if inner.closed {
            return 0;
        }
        let before = inner.items.len();
        inner.items.extend(items.into_iter().take(bound.saturating_sub(before)));
        let taken = inner.items.len() - before;
        let wake = taken > 0 && !inner.lent && std::mem::take(&mut inner.sleeping);
        drop(inner);
        if wake {
            self.arrived.notify_one();
        }
        taken
    }

    /// Appends everything that waits to `into`; sleeps for it at most `timeout` (None: for ever).
    pub(super) fn take(&self, into: &mut Vec<T>, timeout: Option<Duration>) -> Taken {
        let mut inner = self.lock();
        if inner.items.is_empty() && !inner.closed && timeout != Some(Duration::ZERO) {
            inner.sleeping = true;
            let idle = |inner: &mut Inner<T>| inner.sleeping;
            inner = match timeout {
                Some(timeout) => {
                    self.arrived.wait_timeout_while(inner, timeout, idle).unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.arrived.wait_while(inner, idle).unwrap_or_else(PoisonError::into_inner),
            };
            inner.sleeping = false;
            inner = self.arrived.wait_while(inner, |inner| inner.lent).unwrap_or_else(PoisonError::into_inner);
        }
        if inner.items.is_empty() {
            return if inner.closed { Taken::Closed } else { Taken::Nothing };
        }
        if into.is_empty() {
            std::mem::swap(into, &mut inner.items);
        } else {
            into.append(&mut inner.items);
        }
        Taken::Some
    }

    /// What was pushed is still taken; nothing is accepted any more.
    pub(super) fn close(&self) {
        let mut inner = self.lock();
        (inner.closed, inner.sleeping) = (true, false);
        drop(inner);
        self.arrived.notify_all();
    }
}

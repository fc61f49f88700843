//! A multi-producer queue whose consumer thread takes all items at once.
//!
//! A push wakes the consumer only if it sleeps, so under load a push costs one uncontended lock.
//!
//! The queue has no limit of its own. Proposals and reads are limited by the number of calls that may be in flight,
//! batches and committed entries by Raft's limit on uncommitted entries, and messages by [`Queue::offer`].
//!
//! A *step* is the consumer's processing of the items that it has taken. Waking a thread costs more latency and CPU
//! than a step of Raft. So while the consumer sleeps, a producer may run the consumer's step *inline*, on the
//! producer's own thread ([`Queue::with_inline_steps`]). Only one thread steps at a time, and items are processed in
//! order (`tests::schedules`). Under load the consumer stays awake, and works in parallel with the producers.

use std::{
    sync::{Arc, OnceLock, PoisonError, Weak},
    time::Duration,
};

use conclave_storage::sync::{Condvar, Mutex, MutexGuard};

/// Maximum inline steps: one for the producer's items and one for the items that were pushed during that step.
/// The consumer handles the rest.
const MAX_INLINE_STEPS: usize = 2;

#[derive(Debug)]
struct Inner<T> {
    items: Vec<T>,
    /// The consumer is waiting and has not been woken. This is also the condition of its wait, so a thread must clear
    /// it before notifying. A push during an inline step leaves it set, because the stepping thread will see the item.
    sleeping: bool,
    /// A producer is stepping inline. It wakes the consumer afterwards if necessary.
    stepping_inline: bool,
    closed: bool,
}

#[derive(Debug)]
pub(crate) struct Queue<T> {
    inner: Mutex<Inner<T>>,
    arrived: Condvar,
    step: OnceLock<Weak<dyn Step<T>>>,
}

/// A consumer's step, which producers may run inline.
pub(crate) trait Step<T>: Send + Sync {
    /// Processes and drains `items`. Returns `true` if the consumer must wake earlier than it planned.
    fn step(&self, items: &mut Vec<T>) -> bool;
}

/// The result of [`Queue::take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakeResult {
    Some,
    /// The wait timed out, or an inline step woke the consumer.
    Nothing,
    /// Closed and empty: nothing will come any more.
    Closed,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let inner = Inner { items: Vec::new(), sleeping: false, stepping_inline: false, closed: false };
        Self { inner: Mutex::new(inner), arrived: Condvar::new(), step: OnceLock::new() }
    }

    /// Enables inline steps. Once the consumer receives [`TakeResult::Closed`], no other thread holds `step`.
    pub(crate) fn allow_inline_steps(&self, step: &Arc<impl Step<T> + 'static>) {
        let step: Weak<_> = Arc::downgrade(step);
        assert!(self.step.set(step).is_ok(), "a queue has one thread");
    }

    /// Runs `produce`. If the consumer is asleep, items pushed meanwhile are processed on this thread instead of
    /// waking it.
    pub(crate) fn with_inline_steps<R>(&self, produce: impl FnOnce() -> R) -> R {
        let Some(step) = self.try_claim_step() else { return produce() };
        let outcome = produce();

        let mut inner = self.lock();
        let mut must_wake = false;
        for _ in 0..MAX_INLINE_STEPS {
            if inner.items.is_empty() {
                break;
            }
            let mut items = std::mem::take(&mut inner.items);
            drop(inner);
            // Each step compares its next deadline with the consumer's planned wake-up, so only the last result
            // matters.
            must_wake = step.step(&mut items);
            inner = self.lock();
        }

        // Drop this reference before the consumer can continue, as `allow_inline_steps` promises.
        drop(step);

        // Give the queue back to the consumer. If the consumer's wait has timed out meanwhile, it has cleared
        // `sleeping` itself and now waits for this step to end, so it must be notified too.
        inner.stepping_inline = false;
        if must_wake || !inner.items.is_empty() {
            inner.sleeping = false;
        }
        let wake = !inner.sleeping;
        drop(inner);
        if wake {
            self.arrived.notify_one();
        }
        outcome
    }

    /// Takes the right to step inline. Returns `None` if the consumer is awake, another producer has that right, or
    /// inline steps are not enabled.
    fn try_claim_step(&self) -> Option<Arc<dyn Step<T>>> {
        let mut inner = self.lock();
        if !inner.sleeping || inner.stepping_inline {
            return None;
        }
        let step = self.step.get()?.upgrade()?;
        inner.stepping_inline = true;
        Some(step)
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().items.len()
    }

    /// Takes the oldest items, at most `count`, without waiting.
    pub(crate) fn take_first(&self, count: usize) -> Vec<T> {
        let items = &mut self.lock().items;
        items.drain(..count.min(items.len())).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().items.is_empty()
    }

    /// A thread that panics with the lock held takes the process down, so a poisoned lock is never used for long.
    fn lock(&self) -> MutexGuard<'_, Inner<T>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Pushes an item. Drops it and returns `false` if the queue is closed.
    pub(crate) fn push(&self, item: T) -> bool {
        self.offer(item, usize::MAX)
    }

    /// Like [`Queue::push`], but also rejects the item if `bound` items are queued.
    pub(crate) fn offer(&self, item: T, bound: usize) -> bool {
        self.offer_all([item], bound) == 1
    }

    /// Like [`Queue::offer`] for several items, with one wake-up. Returns how many were accepted.
    pub(crate) fn offer_all(&self, items: impl IntoIterator<Item = T>, bound: usize) -> usize {
        let mut inner = self.lock();
        if inner.closed {
            return 0;
        }
        let before = inner.items.len();
        inner.items.extend(items.into_iter().take(bound.saturating_sub(before)));
        let accepted = inner.items.len() - before;
        let wake = accepted > 0 && !inner.stepping_inline && inner.sleeping;
        if wake {
            inner.sleeping = false;
        }
        drop(inner);
        if wake {
            self.arrived.notify_one();
        }
        accepted
    }

    /// Moves all queued items to `into`, waiting up to `timeout` (indefinitely if `None`) for the first.
    pub(crate) fn take(&self, into: &mut Vec<T>, timeout: Option<Duration>) -> TakeResult {
        let mut inner = self.lock();
        if inner.items.is_empty() && !inner.closed && timeout != Some(Duration::ZERO) {
            inner.sleeping = true;
            let asleep = |inner: &mut Inner<T>| inner.sleeping;
            inner = match timeout {
                Some(timeout) => {
                    self.arrived.wait_timeout_while(inner, timeout, asleep).unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.arrived.wait_while(inner, asleep).unwrap_or_else(PoisonError::into_inner),
            };
            inner.sleeping = false;
            // A producer that is stepping inline holds earlier items, so it must finish first.
            inner =
                self.arrived.wait_while(inner, |inner| inner.stepping_inline).unwrap_or_else(PoisonError::into_inner);
        }
        debug_assert!(!inner.stepping_inline, "the consumer takes no items during an inline step");
        if inner.items.is_empty() {
            return if inner.closed { TakeResult::Closed } else { TakeResult::Nothing };
        }
        if into.is_empty() {
            std::mem::swap(into, &mut inner.items);
        } else {
            into.append(&mut inner.items);
        }
        TakeResult::Some
    }

    /// Rejects further pushes. Queued items can still be taken.
    pub(crate) fn close(&self) {
        let mut inner = self.lock();
        inner.closed = true;
        inner.sleeping = false;
        drop(inner);
        self.arrived.notify_all();
    }
}

//! Stores a connection's open streams, and chooses which to poll next. It is a small executor inside the connection's
//! task.
//!
//! Each time the task runs, it calls [`Streams::suspend_wake_ups`], polls the streams that [`Streams::next`] returns,
//! and calls [`Streams::wake_when_ready`] before it sleeps. That is one *turn*.
//!
//! A stream waits for its poll in one of two queues:
//!
//! - `woken`, if its waker was called, which any thread may do.
//! - `blocked`, if it has data to send, but the connection's send window or write buffer was full.
//!
//! Each stream occupies a slot whose waker is reused, so calls allocate no waker. A wake meant for a slot's previous
//! stream causes a spurious poll, which futures must tolerate.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::AcqRel},
    },
    task::{Wake, Waker},
};

/// Maximum slots kept by an idle connection.
const RETAINED_SLOTS: usize = 128;

pub(crate) struct Streams<T> {
    slots: Vec<Slot<T>>,
    /// The indices of the slots without a stream.
    free: Vec<usize>,
    slot_by_stream_id: BTreeMap<u32, usize>,
    woken: Arc<Mutex<Woken>>,
    /// Slots waiting for connection capacity, without duplicates.
    blocked: VecDeque<usize>,
}

struct Slot<T> {
    stream: Option<T>,
    stream_waker: Arc<StreamWaker>,
    /// `stream_waker`, converted once.
    waker: Waker,
    is_blocked: bool,
}

#[derive(Default)]
struct Woken {
    slots: VecDeque<usize>,
    /// Wakes the connection's task. `None` during a turn, when the task is running anyway.
    connection: Option<Waker>,
}

struct StreamWaker {
    slot: usize,
    /// Whether the slot is in the wake queue.
    queued: AtomicBool,
    woken: Arc<Mutex<Woken>>,
}

fn lock(woken: &Mutex<Woken>) -> MutexGuard<'_, Woken> {
    woken.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Wake for StreamWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.queued.swap(true, AcqRel) {
            return;
        }
        let mut woken = lock(&self.woken);
        woken.slots.push_back(self.slot);
        let connection = woken.connection.take();
        drop(woken);
        if let Some(connection) = connection {
            connection.wake();
        }
    }
}

impl<T> Streams<T> {
    pub(crate) fn new() -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            slot_by_stream_id: BTreeMap::new(),
            woken: Arc::default(),
            blocked: VecDeque::new(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.slot_by_stream_id.len()
    }

    /// Creates a stream with its slot's waker, and schedules it.
    pub(crate) fn insert(&mut self, id: u32, new_stream: impl FnOnce(&Waker) -> T) {
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            let stream_waker =
                Arc::new(StreamWaker { slot, queued: AtomicBool::new(false), woken: Arc::clone(&self.woken) });
            self.slots.push(Slot {
                stream: None,
                waker: Arc::clone(&stream_waker).into(),
                stream_waker,
                is_blocked: false,
            });
        }
        self.slot_by_stream_id.insert(id, slot);
        let slot = &mut self.slots[slot];
        slot.stream = Some(new_stream(&slot.waker));
        slot.waker.wake_by_ref();
    }

    pub(crate) fn remove(&mut self, id: u32) -> Option<T> {
        let slot = self.slot_by_stream_id.remove(&id)?;
        self.free.push(slot);
        let stream = self.slots[slot].stream.take();
        if self.slot_by_stream_id.is_empty() && self.slots.len() > RETAINED_SLOTS {
            // The connection is idle, so free the slots that a burst of streams has left.
            *self = Self::new();
        }
        stream
    }

    pub(crate) fn get(&mut self, id: u32) -> Option<(&mut T, &Waker)> {
        self.at(*self.slot_by_stream_id.get(&id)?)
    }

    pub(crate) fn at(&mut self, slot: usize) -> Option<(&mut T, &Waker)> {
        self.slots[slot].stream_and_waker()
    }

    pub(crate) fn all(&mut self) -> impl Iterator<Item = (&mut T, &Waker)> {
        self.slots.iter_mut().filter_map(Slot::stream_and_waker)
    }

    pub(crate) fn newest(&self) -> Option<&T> {
        let (_highest_id, slot) = self.slot_by_stream_id.last_key_value()?;
        self.slots[*slot].stream.as_ref()
    }

    /// Queues a slot to be polled again once the connection can send.
    pub(crate) fn block(&mut self, slot: usize) {
        if !self.slots[slot].is_blocked {
            self.slots[slot].is_blocked = true;
            self.blocked.push_back(slot);
        }
    }

    /// Returns the next slot to poll. If the connection can send, blocked slots come first.
    pub(crate) fn next(&mut self, can_send: bool) -> Option<usize> {
        if can_send && let Some(slot) = self.blocked.pop_front() {
            self.slots[slot].is_blocked = false;
            return Some(slot);
        }
        let slot = lock(&self.woken).slots.pop_front()?;
        // A thread that wakes a queued stream only touches this flag, and takes no lock. A swap, unlike a store,
        // acquires that thread's writes, so the coming poll sees the data that the wake was for.
        self.slots[slot].stream_waker.queued.swap(false, AcqRel);
        Some(slot)
    }

    /// Starts a turn, during which the connection needs no waking.
    pub(crate) fn suspend_wake_ups(&self) {
        lock(&self.woken).connection = None;
    }

    /// Ends a turn. The connection is woken as soon as a stream is ready.
    pub(crate) fn wake_when_ready(&self, connection: &Waker, can_send: bool) {
        let mut woken = lock(&self.woken);
        if woken.slots.is_empty() && (!can_send || self.blocked.is_empty()) {
            woken.connection = Some(connection.clone());
        } else {
            connection.wake_by_ref();
        }
    }
}

impl<T> Slot<T> {
    fn stream_and_waker(&mut self) -> Option<(&mut T, &Waker)> {
        Some((self.stream.as_mut()?, &self.waker))
    }
}

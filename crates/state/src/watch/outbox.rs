//! The queue of responses from the hub to one stream's task.
//!
//! The *hub* owns all watchers of a member, and a *frame* is one encoded response for one watcher.
//!
//! Two limits apply: the outbox's own `max_bytes`, and the member's memory budget. The first counts queued frames,
//! including the events that they refer to in the store. The second counts only memory, until the frames are sent.
//!
//! The hub *offers* frames, and wakes the task once after a series of offers. The task takes all frames at once. When a
//! frame does not fit:
//!
//! 1. The outbox becomes *held*, and rejects every offer.
//! 2. The task's next take returns [`DrainState::AllSendDrained`], and the task tells the hub.
//! 3. The hub calls [`Outbox::release`], and offers again what was rejected.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};

use bytes::{BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{StoredEvents, response::Response};
use crate::memory::{Backlog, Budget, Charge, Pending, Pool};

/// An outbox is charged in steps of this size, so that most events do not touch the budget. The remainder below a
/// whole step is not charged.
const CHARGE_STEP_BYTES: usize = 16 << 10;

/// Tag of `WatchResponse.watch_id`: field 2, a varint.
const WATCH_ID_TAG: u8 = 0x10;

/// Overhead per frame: its queue entry and the message prefix.
const FRAME_OVERHEAD: usize = size_of::<Frame>() + 8;

/// Frame capacity that an idle outbox keeps: 48 KiB, and there may be 10,000 streams.
const RETAINED_FRAMES: usize = 1024;

/// A WatchResponse, split into its watch ID and an encoded `body` that watchers share.
///
/// Protobuf fields may be in any order, so [`Frame::write`] writes field 2 (omitted if 0, as in proto3) and then the
/// body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub watch_id: i64,
    pub body: Bytes,
    /// Events that follow the body and must be read from the store.
    pub stored: Option<Arc<StoredEvents>>,
}

impl Frame {
    #[must_use]
    pub fn new(watch_id: i64, body: Bytes) -> Self {
        Self { watch_id, body, stored: None }
    }

    /// Length of the encoded WatchResponse without stored events, in bytes.
    #[must_use]
    pub fn message_len(&self) -> usize {
        let id = if self.watch_id == 0 { 0 } else { 1 + encoded_len_varint(self.watch_id.cast_unsigned()) };
        id + self.body.len()
    }

    /// Writes the encoded WatchResponse, without gRPC's five-byte prefix and without the `stored` events.
    pub fn write(&self, into: &mut impl BufMut) {
        self.write_id(into);
        into.put_slice(&self.body);
    }

    /// Writes only the watch ID, so that a stream can send a large body without copying it.
    pub fn write_id(&self, into: &mut impl BufMut) {
        if self.watch_id != 0 {
            into.put_u8(WATCH_ID_TAG);
            encode_varint(self.watch_id.cast_unsigned(), into);
        }
    }
}

/// The number of watchers across all streams of a connection, maintained by the hub.
#[derive(Clone, Debug, Default)]
pub struct WatcherCount(Arc<AtomicUsize>);

impl WatcherCount {
    pub(super) fn count(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub(super) fn join(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(super) fn leave(&self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The outbox's state after all its frames were taken.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainState {
    /// No action is needed. There may have been no frames.
    All,
    /// The hub is holding more back. Respond with [`super::Input::Drained`].
    AllSendDrained,
    /// No more frames will come, because the client kept sending requests without reading responses. End the stream.
    Closed,
}

/// A queue of frames, bounded in bytes.
///
/// Once a frame does not fit, the outbox is *held* and accepts nothing until the hub releases it. This preserves order,
/// because only the hub knows which frames were rejected.
#[derive(Debug)]
pub struct Outbox {
    max_bytes: usize,
    watcher_count: WatcherCount,
    inner: Mutex<Inner>,
}

/// The memory of an outbox's frames, from when they are queued until the stream has sent them.
#[derive(Debug)]
struct Account {
    queued: Sizes,
    /// The frames of the last take, which the stream may still be sending.
    taken: Sizes,
    charge: Charge,
    /// This outbox's part of the connection's backlog, by which a stalled client is detected.
    pending: Pending,
    /// The stream waits for events from the store, so its frames do not count against the client.
    is_reading_store: bool,
}

/// The memory of some frames in bytes, counted in two ways.
#[derive(Clone, Copy, Debug, Default)]
struct Sizes {
    /// Everything that waits for the client. This counts towards the connection's backlog.
    all: usize,
    /// The part that this outbox reserves from the memory budget. It omits large bodies, which have one reservation of
    /// their own for all the outboxes that share them.
    unshared: usize,
}

impl Account {
    fn try_reserve(&mut self, unshared: usize) -> bool {
        self.charge.grow_to(round_down_to_step(self.queued.unshared + self.taken.unshared + unshared)).is_ok()
    }

    fn add(&mut self, sizes: Sizes) {
        self.queued.all += sizes.all;
        self.queued.unshared += sizes.unshared;
        self.update();
    }

    /// Brings `charge` and `pending` in line with the sizes, even if that exceeds the budget.
    fn update(&mut self) {
        self.charge.set(round_down_to_step(self.queued.unshared + self.taken.unshared));
        self.pending.set(if self.is_reading_store { 0 } else { round_down_to_step(self.queued.all + self.taken.all) });
    }
}

fn round_down_to_step(bytes: usize) -> usize {
    bytes - bytes % CHARGE_STEP_BYTES
}

#[derive(Debug, Default)]
struct Inner {
    /// `None` if the outbox is outside the memory budget.
    account: Option<Account>,
    frames: Vec<Frame>,
    /// What `frames` count towards `max_bytes`.
    bytes: usize,
    hold: Hold,
    closed: bool,
    waker: Option<Waker>,
    /// The hold has just ended, so the next take returns immediately, even without frames.
    released: bool,
    /// The hub will wake the task at the end of its step.
    wake_pending: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hold {
    #[default]
    Free,
    /// A frame did not fit, and the stream has not been notified yet.
    Held,
    /// Like `Held`, but a take has notified the stream, so later takes do not.
    HeldAndNotified,
}

impl Outbox {
    /// For a stream that has a connection to itself, outside the memory budget. A single frame always fits an empty
    /// outbox, whatever its size, because a revision is never split.
    #[must_use]
    pub fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, watcher_count: WatcherCount::default(), inner: Mutex::default() })
    }

    /// For one of several streams of a connection, within the memory budget.
    #[must_use]
    pub fn for_connection(
        max_bytes: usize,
        watcher_count: WatcherCount,
        memory: &Budget,
        backlog: &Backlog,
    ) -> Arc<Self> {
        let charge = memory.empty(Pool::Watches);
        let pending = backlog.add(0);
        let none = Sizes::default();
        let account = Some(Account { queued: none, taken: none, charge, pending, is_reading_store: false });
        Arc::new(Self { max_bytes, watcher_count, inner: Mutex::new(Inner { account, ..Inner::default() }) })
    }

    /// Records whether the stream waits for stored events rather than for its client.
    pub fn set_reading_store(&self, is_reading: bool) {
        if let Some(account) = &mut self.lock().account {
            account.is_reading_store = is_reading;
            account.update();
        }
    }

    pub(super) fn watcher_count(&self) -> &WatcherCount {
        &self.watcher_count
    }

    /// Queues a frame and wakes the stream's task. Returns false if the outbox is full, held or closed.
    #[must_use]
    pub fn push(&self, frame: Frame) -> bool {
        let accepted = self.offer(frame).served > 0;
        self.wake();
        accepted
    }

    /// Appends all frames to `into`, or returns `Pending` until there are some. Also returns once when a hold ends, so
    /// that the task rechecks `is_held`.
    ///
    /// Every call, even one that returns `Pending`, stops charging the frames of the previous take to the memory
    /// budget. Call it only once those have been sent.
    pub fn poll_take(&self, cx: &mut Context<'_>, into: &mut Vec<Frame>) -> Poll<DrainState> {
        let mut inner = self.lock();
        // The stream has sent the frames of its previous take.
        if let Some(account) = &mut inner.account {
            account.taken = std::mem::take(&mut account.queued);
            account.update();
        }

        if inner.frames.is_empty() && !inner.closed && !inner.released {
            if !inner.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                inner.waker = Some(cx.waker().clone());
            }
            return Poll::Pending;
        }

        if into.is_empty() {
            std::mem::swap(into, &mut inner.frames);
            // The two vectors alternate. Free one that a burst has enlarged.
            if inner.frames.capacity() > RETAINED_FRAMES {
                inner.frames = Vec::new();
            }
        } else {
            into.append(&mut inner.frames);
        }

        inner.bytes = 0;
        inner.released = false;
        Poll::Ready(if inner.closed {
            DrainState::Closed
        } else if inner.hold == Hold::Held {
            inner.hold = Hold::HeldAndNotified;
            DrainState::AllSendDrained
        } else {
            DrainState::All
        })
    }

    /// Returns whether the hub is holding data back. The task should then stop reading requests, so that a slow client
    /// is throttled by flow control instead of disconnected.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.lock().hold != Hold::Free
    }

    /// Queues a control response, such as `created` or `canceled`. Unlike an event, it cannot be read again from the
    /// store later, so the memory budget does not reject it. The outbox's own limit still can.
    pub(super) fn offer(&self, frame: Frame) -> Offered {
        let mut inner = self.lock();
        let cost = frame.body.len() + FRAME_OVERHEAD;
        if !inner.admit(self.max_bytes, cost, Sizes { all: cost, unshared: cost }, OverBudget::Accept) {
            return inner.finish_offer(0);
        }
        inner.frames.push(frame);
        inner.finish_offer(1)
    }

    /// Queues the whole response for each of `ids`, in order, until it does not fit.
    pub(super) fn offer_events(&self, ids: impl Iterator<Item = i64>, response: &Response) -> Offered {
        let Response { bodies, stored, is_charged, .. } = response;
        let overhead = bodies.len() * FRAME_OVERHEAD;
        let all = overhead + bodies.iter().map(Bytes::len).sum::<usize>();
        let sizes = Sizes { all, unshared: if *is_charged { overhead } else { all } };
        let cost = all + stored.as_ref().map_or(0, |stored| stored.bytes());

        let mut inner = self.lock();
        let mut served = 0;
        for watch_id in ids {
            if !inner.admit(self.max_bytes, cost, sizes, OverBudget::Reject) {
                break;
            }
            inner.frames.extend(bodies.iter().map(|body| Frame {
                watch_id,
                body: body.clone(),
                stored: stored.clone(),
            }));
            served += 1;
        }
        inner.finish_offer(served)
    }

    /// Accepts frames again. The caller must then offer the rejected frames before any others, and wake the task, which
    /// may have stopped reading requests.
    pub fn release(&self) {
        let mut inner = self.lock();
        inner.hold = Hold::Free;
        inner.released = true;
    }

    /// No more frames will come.
    pub fn close(&self) {
        self.lock().closed = true;
        self.wake();
    }

    /// Wakes the stream's task: there is something to take, or it may read requests again.
    pub(super) fn wake(&self) {
        let mut inner = self.lock();
        inner.wake_pending = false;
        let waker = inner.waker.take();
        // Release the lock first, because a waker may run runtime code.
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Ignores poisoning: nothing panics in the middle of an update.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of an offer. With `needs_wake`, the caller must call [`Outbox::wake`] later.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offered {
    /// The number of watchers whose response was queued.
    pub(super) served: usize,
    pub(super) needs_wake: bool,
}

/// What happens to frames that exceed the memory budget.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OverBudget {
    Accept,
    Reject,
}

impl Inner {
    /// Returns whether frames fit, and if so counts them: `cost` towards `max_bytes`, and `sizes` as memory. The caller
    /// must then queue them. Frames that do not fit start a hold.
    ///
    /// An empty outbox admits any size. The task would have nothing to take from it, so a hold would never end.
    fn admit(&mut self, max_bytes: usize, cost: usize, sizes: Sizes, over_budget: OverBudget) -> bool {
        if self.hold != Hold::Free || self.closed {
            return false;
        }

        let fits = if self.frames.is_empty() { true } else { self.try_reserve(max_bytes, cost, sizes, over_budget) };
        if !fits {
            self.hold = Hold::Held;
            return false;
        }

        if let Some(account) = &mut self.account {
            account.add(sizes);
        }
        self.bytes += cost;
        true
    }

    /// Checks the outbox's own limit. With `OverBudget::Reject`, also reserves the memory from the budget.
    fn try_reserve(&mut self, max_bytes: usize, cost: usize, sizes: Sizes, over_budget: OverBudget) -> bool {
        if self.bytes + cost > max_bytes {
            return false;
        }
        match &mut self.account {
            Some(account) if over_budget == OverBudget::Reject => account.try_reserve(sizes.unshared),
            _ => true,
        }
    }

    /// Only the first accepted offer since the last wake asks for another one.
    fn finish_offer(&mut self, served: usize) -> Offered {
        let needs_wake = served > 0 && !self.wake_pending;
        if needs_wake {
            self.wake_pending = true;
        }
        Offered { served, needs_wake }
    }
}

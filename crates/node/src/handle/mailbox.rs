//! Passes requests and results between API handlers and the member's threads, with batched wake-ups.
//!
//! Each API runtime has one mailbox. Its waiter table (`Desk`) holds the handlers' slots and outgoing requests. It
//! belongs to the runtime's thread, so its lock is contended only by reads of its counts. Its inbox (`Tray`) receives
//! results from the apply and Raft threads.
//!
//! A dispatch task, [`Carrier`], runs after all currently ready handlers and passes their requests to the Raft thread
//! in one batch. When results arrive, waking it once releases all their handlers.
//!
//! A request token ([`Ticket`]) identifies a runtime, slot and slot generation. It is the sequence number of the
//! entry's request ID, so the entry alone identifies its waiter. A result with no waiter (timed out, cancelled, or from
//! another boot) is dropped.
//!
//! # Limits
//!
//! A mailbox has [`SLOTS`] slots, and each queued request or result uses one. All mailboxes share a limit on proposals
//! ([`MAX_IN_FLIGHT`] by default) and on their size ([`MAX_IN_FLIGHT_BYTES`]). Excess requests fail with `too many
//! requests`. Some capacity is reserved for [`Urgency::Urgent`] ones.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use conclave_replica::raft::{
    driver::Proposal,
    message::{LeaseAsk, LeaseTime, LeaseWish},
    request::{MAX_IN_FLIGHT_BYTES, Ticket},
};
use conclave_state::error::Error;
use conclave_storage::{
    sync::{Mutex, MutexGuard},
    types::LeaseId,
};

use crate::{Answer, runtime::queue::Queue, stages::raft::Event};

/// Maximum waiting handlers per runtime. More than twice the proposal limit, because reads wait too.
const SLOTS: usize = 1 << 14;

/// Extra in-flight capacity for urgent proposals. `RESERVED_SLOTS` is the equivalent for slots.
const RESERVE: Load = Load { writes: 256, bytes: 8 << 20 };
const RESERVED_SLOTS: usize = 2_048;

/// Admission priority under overload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Bulk,
    /// Requests that renew or revoke leases, or that help the cluster recover.
    Urgent,
}

/// Proposals, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub writes: usize,
    pub bytes: usize,
}

/// The result delivered to a waiter.
#[derive(Debug)]
pub(crate) enum Outcome {
    Answer(Result<Answer, Error>),
    /// On success, the published view includes every write acknowledged before the read began.
    Read(Result<(), Error>),
    /// None: no such lease.
    Lease(Result<Option<LeaseTime>, Error>),
}

/// The kind of request in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Proposal,
    Read,
    Lease,
}

impl Kind {
    fn failed(self, error: Error) -> Outcome {
        match self {
            Self::Proposal => Outcome::Answer(Err(error)),
            Self::Read => Outcome::Read(Err(error)),
            Self::Lease => Outcome::Lease(Err(error)),
        }
    }
}

/// Counts the in-flight proposals of all runtimes.
#[derive(Debug)]
pub(crate) struct InFlight {
    /// Maximum number of proposals.
    most: usize,
    proposals: AtomicUsize,
    bytes: AtomicUsize,
}

impl InFlight {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, proposals: AtomicUsize::new(0), bytes: AtomicUsize::new(0) }
    }

    pub(crate) fn proposals(&self) -> usize {
        self.proposals.load(Relaxed)
    }

    pub(crate) fn free(&self, urgency: Urgency) -> Load {
        let more = if urgency == Urgency::Urgent { RESERVE } else { Load::default() };
        Load {
            writes: self.most.saturating_add(more.writes).saturating_sub(self.proposals()),
            bytes: (MAX_IN_FLIGHT_BYTES + more.bytes).saturating_sub(self.bytes.load(Relaxed)),
        }
    }

    /// Admits a proposal of any size if some capacity is free, so that large ones are not rejected forever.
    fn admit(&self, bytes: usize, urgency: Urgency) -> bool {
        let free = self.free(urgency);
        if free.writes == 0 || free.bytes == 0 {
            return false;
        }
        self.proposals.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        true
    }

    fn release(&self, proposals: usize, bytes: usize) {
        if proposals > 0 {
            self.proposals.fetch_sub(proposals, Relaxed);
            self.bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

#[derive(Debug)]
enum Wait {
    Free,
    /// Its handler waits.
    Waiting(Option<Waker>),
    /// The handler is gone, but the slot stays occupied while its request is in flight.
    Abandoned,
    Ready(Outcome),
}

#[derive(Debug)]
struct Slot {
    generation: u64,
    wait: Wait,
    kind: Kind,
    bytes: u32,
    deadline_ms: u64,
}

#[derive(Debug, Default)]
struct Desk {
    slots: Vec<Slot>,
    free: Vec<u16>,
    proposals: Vec<Proposal>,
    reads: Vec<Ticket>,
    asks: Vec<LeaseAsk>,
    carrier: Option<Waker>,
}

#[derive(Debug, Default)]
struct Tray {
    outcomes: Vec<(Ticket, Outcome)>,
    carrier: Option<Waker>,
}

/// One runtime's waiting requests and their results.
#[derive(Debug)]
pub(crate) struct Mailbox {
    runtime: u8,
    desk: Mutex<Desk>,
    tray: Mutex<Tray>,
    sweep: AtomicBool,
    in_flight: Arc<InFlight>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Mailbox {
    pub(crate) fn new(runtime: u8, in_flight: Arc<InFlight>) -> Self {
        Self { runtime, desk: Mutex::default(), tray: Mutex::default(), sweep: AtomicBool::new(false), in_flight }
    }

    /// Queues a proposal; `encode` makes its bytes for the ticket.
    pub(crate) fn propose(
        self: &Arc<Self>,
        size: usize,
        urgency: Urgency,
        deadline_ms: u64,
        encode: impl FnOnce(Ticket) -> Bytes,
    ) -> Result<Waiting, Error> {
        if !self.in_flight.admit(size, urgency) {
            return Err(Error::RequestTooManyRequests);
        }
        let mut desk = lock(&self.desk);
        let Some(ticket) = desk.open(self.runtime, Kind::Proposal, urgency, size, deadline_ms) else {
            self.in_flight.release(1, size);
            return Err(Error::RequestTooManyRequests);
        };
        let data = encode(ticket);
        desk.proposals.push(Proposal { ticket, data });
        desk.call_carrier();
        Ok(Waiting { mailbox: Arc::clone(self), ticket })
    }

    /// Queues a read that needs a round.
    pub(crate) fn read(self: &Arc<Self>, deadline_ms: u64) -> Result<Waiting, Error> {
        let mut desk = lock(&self.desk);
        let ticket =
            desk.open(self.runtime, Kind::Read, Urgency::Bulk, 0, deadline_ms).ok_or(Error::RequestTooManyRequests)?;
        desk.reads.push(ticket);
        desk.call_carrier();
        Ok(Waiting { mailbox: Arc::clone(self), ticket })
    }

    /// Queues a lease query.
    pub(crate) fn ask(self: &Arc<Self>, id: LeaseId, wish: LeaseWish, deadline_ms: u64) -> Result<Waiting, Error> {
        let mut desk = lock(&self.desk);
        let urgency = if wish == LeaseWish::Nothing { Urgency::Bulk } else { Urgency::Urgent };
        let ticket =
            desk.open(self.runtime, Kind::Lease, urgency, 0, deadline_ms).ok_or(Error::RequestTooManyRequests)?;
        desk.asks.push(LeaseAsk { ticket, id, wish });
        desk.call_carrier();
        Ok(Waiting { mailbox: Arc::clone(self), ticket })
    }

    /// Delivers results from a member thread with a single wake-up. Leaves `outcomes` empty.
    pub(crate) fn deliver(&self, outcomes: &mut Vec<(Ticket, Outcome)>) {
        if outcomes.is_empty() {
            return;
        }
        let mut tray = lock(&self.tray);
        if tray.outcomes.is_empty() {
            std::mem::swap(&mut tray.outcomes, outcomes);
        } else {
            tray.outcomes.append(outcomes);
        }
        let carrier = tray.carrier.take();
        drop(tray);
        if let Some(carrier) = carrier {
            carrier.wake();
        }
    }

    /// Makes the dispatch task time out overdue waiters.
    pub(crate) fn sweep(&self) {
        if lock(&self.desk).waiting() == 0 {
            return;
        }
        self.sweep.store(true, Relaxed);
        let carrier = lock(&self.tray).carrier.take();
        if let Some(carrier) = carrier {
            carrier.wake();
        }
    }

    /// Fails every pending request with `error`.
    pub(crate) fn fail_all(&self, error: Error) {
        let mut desk = lock(&self.desk);
        let all: Vec<_> = (0..desk.slots.len()).filter(|slot| desk.slots[*slot].is_open()).collect();
        let wakers = desk.fail(&all, error, &self.in_flight);
        drop(desk);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Slot {
    /// Returns whether the slot is still waiting for a result.
    fn is_open(&self) -> bool {
        matches!(self.wait, Wait::Waiting(_) | Wait::Abandoned)
    }
}

impl Desk {
    fn open(&mut self, runtime: u8, kind: Kind, urgency: Urgency, size: usize, deadline_ms: u64) -> Option<Ticket> {
        if urgency == Urgency::Bulk && self.waiting() >= SLOTS - RESERVED_SLOTS {
            return None;
        }
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.slots.len() < SLOTS => {
                let wait = Wait::Free;
                self.slots.push(Slot { generation: 0, wait, kind, bytes: 0, deadline_ms });
                u16::try_from(self.slots.len() - 1).expect("SLOTS fits 16 bits")
            }
            None => return None,
        };
        let place = &mut self.slots[usize::from(slot)];
        place.generation += 1;
        place.wait = Wait::Waiting(None);
        place.kind = kind;
        place.bytes = u32::try_from(size).unwrap_or(u32::MAX);
        place.deadline_ms = deadline_ms;
        Some(Ticket::new(place.generation, slot, runtime))
    }

    fn call_carrier(&self) {
        if self.proposals.len() + self.reads.len() + self.asks.len() == 1
            && let Some(carrier) = &self.carrier
        {
            carrier.wake_by_ref();
        }
    }

    fn waiting(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    fn close(&mut self, slot: usize) {
        self.slots[slot].wait = Wait::Free;
        self.free.push(u16::try_from(slot).expect("SLOTS fits 16 bits"));
    }

    /// Stores a result in its slot. A late or duplicate result is ignored, because the slot is closed or has another
    /// generation.
    fn settle(&mut self, ticket: Ticket, outcome: Outcome, freed: &mut (usize, usize)) -> Option<Waker> {
        let place = self.slots.get_mut(ticket.slot())?;
        if place.generation != ticket.generation() || !place.is_open() {
            return None;
        }
        if place.kind == Kind::Proposal {
            freed.0 += 1;
            freed.1 += place.bytes as usize;
        }
        match std::mem::replace(&mut place.wait, Wait::Ready(outcome)) {
            Wait::Waiting(waker) => waker,
            _ => {
                self.close(ticket.slot());
                None
            }
        }
    }

    fn fail(&mut self, slots: &[usize], error: Error, in_flight: &InFlight) -> Vec<Waker> {
        let mut freed = (0, 0);
        let mut wakers = Vec::with_capacity(slots.len());
        for &slot in slots {
            let place = &self.slots[slot];
            let ticket = Ticket::new(place.generation, u16::try_from(slot).expect("SLOTS fits 16 bits"), 0);
            let outcome = place.kind.failed(error);
            wakers.extend(self.settle(ticket, outcome, &mut freed));
        }
        in_flight.release(freed.0, freed.1);
        wakers
    }
}

/// A future for a request's result. If it is dropped early, its slot is freed by the result or the deadline.
#[derive(Debug)]
pub(crate) struct Waiting {
    mailbox: Arc<Mailbox>,
    ticket: Ticket,
}

impl Future for Waiting {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let mut desk = lock(&self.mailbox.desk);
        let slot = self.ticket.slot();
        let place = &mut desk.slots[slot];
        assert_eq!(place.generation, self.ticket.generation(), "a slot is not reused while its handler waits");
        match std::mem::replace(&mut place.wait, Wait::Free) {
            Wait::Ready(outcome) => {
                desk.close(slot);
                Poll::Ready(outcome)
            }
            Wait::Waiting(Some(waker)) if waker.will_wake(cx.waker()) => {
                place.wait = Wait::Waiting(Some(waker));
                Poll::Pending
            }
            _ => {
                place.wait = Wait::Waiting(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut desk = lock(&self.mailbox.desk);
        let slot = self.ticket.slot();
        let place = &mut desk.slots[slot];
        if place.generation != self.ticket.generation() {
            return;
        }
        match place.wait {
            Wait::Waiting(_) => place.wait = Wait::Abandoned,
            Wait::Ready(_) => desk.close(slot),
            Wait::Free | Wait::Abandoned => {}
        }
    }
}

/// The dispatch task of one runtime. See the module documentation.
pub(crate) struct Carrier {
    mailbox: Arc<Mailbox>,
    raft: Arc<Queue<Event>>,
    now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Reused.
    outcomes: Vec<(Ticket, Outcome)>,
    wakers: Vec<Waker>,
}

impl Carrier {
    pub(crate) fn new(
        mailbox: Arc<Mailbox>,
        raft: Arc<Queue<Event>>,
        now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    ) -> Self {
        Self { mailbox, raft, now_ms, outcomes: Vec::new(), wakers: Vec::new() }
    }

    /// Takes the delivered results. Registers the waker first, so that no delivery is missed.
    fn take_outcomes(&mut self, cx: &Context<'_>) {
        let mut tray = lock(&self.mailbox.tray);
        if !tray.carrier.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            tray.carrier = Some(cx.waker().clone());
        }
        std::mem::swap(&mut tray.outcomes, &mut self.outcomes);
    }

    fn settle_and_send(&mut self, cx: &Context<'_>) -> bool {
        let mut desk = lock(&self.mailbox.desk);
        if !desk.carrier.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            desk.carrier = Some(cx.waker().clone());
        }
        let mut freed = (0, 0);
        for (ticket, outcome) in self.outcomes.drain(..) {
            self.wakers.extend(desk.settle(ticket, outcome, &mut freed));
        }
        self.mailbox.in_flight.release(freed.0, freed.1);
        if self.mailbox.sweep.swap(false, Relaxed) {
            let now_ms = (self.now_ms)();
            let late = |slot: &Slot| slot.is_open() && slot.deadline_ms <= now_ms;
            let slots: Vec<_> = (0..desk.slots.len()).filter(|slot| late(&desk.slots[*slot])).collect();
            self.wakers.extend(desk.fail(&slots, Error::Timeout, &self.mailbox.in_flight));
        }
        let proposals = std::mem::take(&mut desk.proposals);
        let reads = std::mem::take(&mut desk.reads);
        let asks = std::mem::take(&mut desk.asks);
        drop(desk);
        self.wakers.drain(..).for_each(Waker::wake);
        let events = [
            (!proposals.is_empty()).then_some(Event::Propose(proposals)),
            (!reads.is_empty()).then_some(Event::Read(reads)),
            (!asks.is_empty()).then_some(Event::AskLeases(asks)),
        ];
        events.iter().all(Option::is_none)
            || self.raft.attend(|| events.into_iter().flatten().all(|event| self.raft.push(event)))
    }
}

impl Future for Carrier {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.take_outcomes(cx);
        if !self.settle_and_send(cx) {
            self.mailbox.fail_all(Error::Stopped);
        }
        Poll::Pending
    }
}

//! Passes requests and results between API handlers and the member's threads, with batched wake-ups.
//!
//! Handlers run on single-threaded tokio *runtimes*, and each runtime has one mailbox with two halves:
//!
//! - The `WaiterTable` holds the outgoing requests, and a *slot* for each in which its handler waits for the result.
//!   It belongs to the runtime's thread, so its lock is contended only by reads of its counts.
//! - The `OutcomeQueue` receives results from the apply and Raft threads.
//!
//! A dispatch task, [`Dispatcher`], runs after all currently ready handlers and passes their requests to the Raft thread
//! in one batch. When results arrive, waking that task once releases all their handlers.
//!
//! A request token ([`RequestToken`]) identifies a runtime, slot and slot generation. It is the sequence number of the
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
    call::{CallState, Interest, Proposal},
    message::{LeaseOp, LeaseQuery, LeaseTime},
    request::{MAX_IN_FLIGHT_BYTES, RequestToken},
    turns::Demand,
};
use conclave_state::error::Error;
use conclave_storage::{
    sync::{Mutex, MutexGuard},
    types::LeaseId,
};

use crate::{
    ProposalResult,
    metrics::work,
    runtime::{event::Event, queue::Queue},
};

/// Maximum waiting handlers per runtime. More than twice the proposal limit, because reads wait too.
const SLOTS: usize = 1 << 14;

/// Extra in-flight capacity for urgent proposals.
const RESERVE: Load = Load { writes: 256, bytes: 8 << 20 };
/// The part of [`SLOTS`] that only urgent requests may take.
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
    Response(Result<ProposalResult, Error>),
    /// On success, the published view includes every write acknowledged before the read began.
    Read(Result<(), Error>),
    /// None: no such lease.
    Lease(Result<Option<LeaseTime>, Error>),
}

/// The kind of request in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// `bytes` is its share of the limit on bytes in flight.
    Proposal {
        bytes: u32,
    },
    Read,
    Lease,
}

impl Kind {
    fn failed(self, error: Error) -> Outcome {
        match self {
            Self::Proposal { .. } => Outcome::Response(Err(error)),
            Self::Read => Outcome::Read(Err(error)),
            Self::Lease => Outcome::Lease(Err(error)),
        }
    }
}

/// Counts the in-flight proposals of all runtimes.
#[derive(Debug)]
pub(crate) struct InFlight {
    /// Maximum number of proposals.
    max: usize,
    proposals: AtomicUsize,
    bytes: AtomicUsize,
}

impl InFlight {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, proposals: AtomicUsize::new(0), bytes: AtomicUsize::new(0) }
    }

    pub(crate) fn proposals(&self) -> usize {
        self.proposals.load(Relaxed)
    }

    pub(crate) fn free(&self, urgency: Urgency) -> Load {
        let reserve = if urgency == Urgency::Urgent { RESERVE } else { Load::default() };
        Load {
            writes: self.max.saturating_add(reserve.writes).saturating_sub(self.proposals()),
            bytes: (MAX_IN_FLIGHT_BYTES + reserve.bytes).saturating_sub(self.bytes.load(Relaxed)),
        }
    }

    /// Admits a proposal of any size if some capacity is free, so that large ones are not rejected forever.
    ///
    /// The check and the additions are not one atomic step, so each runtime may exceed the limits by one proposal.
    fn try_admit(&self, bytes: usize, urgency: Urgency) -> bool {
        let free = self.free(urgency);
        if free.writes == 0 || free.bytes == 0 {
            return false;
        }
        self.proposals.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        true
    }

    fn release(&self, load: Load) {
        if load.writes > 0 {
            debug_assert!(
                load.writes <= self.proposals() && load.bytes <= self.bytes.load(Relaxed),
                "no more is released than was admitted"
            );
            self.proposals.fetch_sub(load.writes, Relaxed);
            self.bytes.fetch_sub(load.bytes, Relaxed);
        }
    }
}

/// A slot becomes free once its request has a result and its handler has let go, in either order:
///
/// ```text
/// Free -> Waiting -(result)-> Ready -(handler takes it, or leaves)-> Free
/// Free -> Waiting -(handler leaves)-> Abandoned -(result)-> Free
/// ```
///
/// A timeout counts as a result. A proposal counts towards [`InFlight`] until its result.
#[derive(Debug)]
enum SlotState {
    Free,
    /// Its handler waits.
    Waiting(Option<Waker>),
    /// The handler is gone, but the slot stays occupied while its request is in flight.
    Abandoned,
    Ready(Outcome),
}

#[derive(Debug)]
struct Slot {
    /// Counts the uses of the slot, so that a late result cannot reach a later request.
    generation: u64,
    state: SlotState,
    kind: Kind,
    deadline_ms: u64,
    /// Tells the Raft thread whether a proposal may still be submitted.
    call: CallState,
    /// The token of an expensive proposal. Those take turns (`raft::turns`), so the Raft thread must learn when one
    /// ends.
    turn: Option<RequestToken>,
}

#[derive(Debug, Default)]
struct WaiterTable {
    slots: Vec<Slot>,
    /// The indices of the free slots.
    free: Vec<u16>,
    /// This and the next three lists hold what the dispatch task has yet to pass to the Raft thread.
    proposals: Vec<Proposal>,
    reads: Vec<RequestToken>,
    lease_queries: Vec<LeaseQuery>,
    ended_turns: Vec<RequestToken>,
    dispatcher: Option<Waker>,
}

#[derive(Debug, Default)]
struct OutcomeQueue {
    outcomes: Vec<(RequestToken, Outcome)>,
    dispatcher: Option<Waker>,
}

/// One runtime's waiting requests and their results.
#[derive(Debug)]
pub(crate) struct Mailbox {
    /// The number of the runtime, by which a token leads back to this mailbox.
    runtime: u8,
    waiters: Mutex<WaiterTable>,
    outcomes: Mutex<OutcomeQueue>,
    /// Asks the dispatch task to time out overdue waiters.
    sweep_requested: AtomicBool,
    in_flight: Arc<InFlight>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Mailbox {
    pub(crate) fn new(runtime: u8, in_flight: Arc<InFlight>) -> Self {
        Self {
            runtime,
            waiters: Mutex::default(),
            outcomes: Mutex::default(),
            sweep_requested: AtomicBool::new(false),
            in_flight,
        }
    }

    /// Queues a proposal. `encode` builds its bytes from the request token. `demand` names the write's client and cost,
    /// by which the Raft thread makes clients take turns with expensive writes.
    pub(crate) fn propose(
        self: &Arc<Self>,
        size: usize,
        urgency: Urgency,
        demand: Option<Demand>,
        deadline_ms: u64,
        encode: impl FnOnce(RequestToken) -> Bytes,
    ) -> Result<Waiting, Error> {
        if !self.in_flight.try_admit(size, urgency) {
            return Err(Error::RequestTooManyRequests);
        }
        let mut waiters = lock(&self.waiters);
        let kind = Kind::Proposal { bytes: u32::try_from(size).unwrap_or(u32::MAX) };
        let Some(token) = waiters.take_slot(self.runtime, kind, urgency, deadline_ms) else {
            self.in_flight.release(Load { writes: 1, bytes: size });
            return Err(Error::RequestTooManyRequests);
        };

        let slot = &mut waiters.slots[token.slot()];
        let is_expensive = demand.is_some_and(|demand| !demand.cost.is_trivial());
        slot.turn = is_expensive.then_some(token);
        slot.call.set(token, Interest::Waiting);
        let mut proposal = Proposal::for_call(token, encode(token), slot.call.clone());
        proposal.demand = demand;

        waiters.proposals.push(proposal);
        waiters.wake_dispatcher();
        Ok(Waiting { mailbox: Arc::clone(self), token })
    }

    /// Queues a read that needs a ReadIndex round.
    pub(crate) fn read(self: &Arc<Self>, deadline_ms: u64) -> Result<Waiting, Error> {
        let mut waiters = lock(&self.waiters);
        let token = waiters
            .take_slot(self.runtime, Kind::Read, Urgency::Bulk, deadline_ms)
            .ok_or(Error::RequestTooManyRequests)?;
        waiters.reads.push(token);
        waiters.wake_dispatcher();
        Ok(Waiting { mailbox: Arc::clone(self), token })
    }

    /// Queues a lease query.
    pub(crate) fn query_lease(self: &Arc<Self>, id: LeaseId, op: LeaseOp, deadline_ms: u64) -> Result<Waiting, Error> {
        let mut waiters = lock(&self.waiters);
        let only_reads_ttl = op == LeaseOp::Nothing;
        let urgency = if only_reads_ttl { Urgency::Bulk } else { Urgency::Urgent };
        let token =
            waiters.take_slot(self.runtime, Kind::Lease, urgency, deadline_ms).ok_or(Error::RequestTooManyRequests)?;
        waiters.lease_queries.push(LeaseQuery { token, id, op, waited_ms: 0 });
        waiters.wake_dispatcher();
        Ok(Waiting { mailbox: Arc::clone(self), token })
    }

    /// Takes a slot for a renewal that the caller passes on itself, under the returned token.
    pub(crate) fn await_renewal(self: &Arc<Self>, deadline_ms: u64) -> Result<(RequestToken, Waiting), Error> {
        let token = lock(&self.waiters)
            .take_slot(self.runtime, Kind::Lease, Urgency::Urgent, deadline_ms)
            .ok_or(Error::RequestTooManyRequests)?;
        Ok((token, Waiting { mailbox: Arc::clone(self), token }))
    }

    /// Returns whether more than half of the slots are free.
    pub(crate) fn has_spare_slots(&self) -> bool {
        lock(&self.waiters).used_slots() < SLOTS / 2
    }

    /// Delivers results from a member thread with a single wake-up. Leaves `outcomes` empty.
    pub(crate) fn deliver(&self, outcomes: &mut Vec<(RequestToken, Outcome)>) {
        if outcomes.is_empty() {
            return;
        }
        let mut queue = lock(&self.outcomes);
        if queue.outcomes.is_empty() {
            std::mem::swap(&mut queue.outcomes, outcomes);
        } else {
            queue.outcomes.append(outcomes);
        }
        let dispatcher = queue.dispatcher.take();
        drop(queue);
        if let Some(dispatcher) = dispatcher {
            dispatcher.wake();
        }
    }

    /// Makes the dispatch task time out overdue waiters.
    pub(crate) fn sweep(&self) {
        if lock(&self.waiters).used_slots() == 0 {
            return;
        }
        self.sweep_requested.store(true, Relaxed);
        let dispatcher = lock(&self.outcomes).dispatcher.take();
        if let Some(dispatcher) = dispatcher {
            dispatcher.wake();
        }
    }

    /// Fails every pending request with `error`.
    pub(crate) fn fail_all(&self, error: Error) {
        let mut waiters = lock(&self.waiters);
        let all: Vec<_> = (0..waiters.slots.len()).filter(|slot| waiters.slots[*slot].is_unanswered()).collect();
        let wakers = waiters.fail(&all, error, &self.in_flight);
        drop(waiters);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Slot {
    /// Returns whether the slot is still waiting for a result.
    fn is_unanswered(&self) -> bool {
        matches!(self.state, SlotState::Waiting(_) | SlotState::Abandoned)
    }
}

impl WaiterTable {
    /// Takes a free slot for a request. Returns `None` if there is none for its urgency.
    fn take_slot(&mut self, runtime: u8, kind: Kind, urgency: Urgency, deadline_ms: u64) -> Option<RequestToken> {
        if urgency == Urgency::Bulk && self.used_slots() >= SLOTS - RESERVED_SLOTS {
            return None;
        }
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if self.slots.len() < SLOTS => {
                let state = SlotState::Free;
                let call = CallState::default();
                self.slots.push(Slot { generation: 0, state, kind, deadline_ms, call, turn: None });
                u16::try_from(self.slots.len() - 1).expect("SLOTS fits 16 bits")
            }
            None => return None,
        };
        let entry = &mut self.slots[usize::from(slot)];
        debug_assert!(matches!(entry.state, SlotState::Free), "a slot serves one request at a time");
        entry.generation += 1;
        entry.state = SlotState::Waiting(None);
        entry.kind = kind;
        entry.deadline_ms = deadline_ms;
        Some(RequestToken::new(entry.generation, slot, runtime))
    }

    /// Only the first queued request wakes the task, which then takes all of them. Call this after each push. A task
    /// that has stored no waker yet needs no wake-up, because its first poll is still to come.
    fn wake_dispatcher(&self) {
        if self.proposals.len() + self.reads.len() + self.lease_queries.len() == 1
            && let Some(dispatcher) = &self.dispatcher
        {
            dispatcher.wake_by_ref();
        }
    }

    fn used_slots(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    fn free_slot(&mut self, slot: usize) {
        self.slots[slot].state = SlotState::Free;
        self.free.push(u16::try_from(slot).expect("SLOTS fits 16 bits"));
    }

    /// Stores a result in its slot, and returns the handler's waker. Adds a proposal's share of the in-flight limits to
    /// `freed`. A late or duplicate result is ignored, because the slot is answered, free or of another generation.
    fn settle(&mut self, token: RequestToken, outcome: Outcome, freed: &mut Load) -> Option<Waker> {
        let slot = self.slots.get_mut(token.slot())?;
        if slot.generation != token.generation() || !slot.is_unanswered() {
            return None;
        }
        if let Kind::Proposal { bytes } = slot.kind {
            slot.call.set(token, Interest::Ended);
            self.ended_turns.extend(slot.turn.take());
            freed.writes += 1;
            freed.bytes += bytes as usize;
        }
        match std::mem::replace(&mut slot.state, SlotState::Ready(outcome)) {
            SlotState::Waiting(waker) => waker,
            _ => {
                // The slot was abandoned, so no handler will take the result.
                self.free_slot(token.slot());
                None
            }
        }
    }

    fn fail(&mut self, slots: &[usize], error: Error, in_flight: &InFlight) -> Vec<Waker> {
        let mut freed = Load::default();
        let mut wakers = Vec::with_capacity(slots.len());
        for &slot in slots {
            let entry = &self.slots[slot];
            // The runtime is left at 0, because slot and generation identify a request within this table.
            let token = RequestToken::new(entry.generation, u16::try_from(slot).expect("SLOTS fits 16 bits"), 0);
            let outcome = entry.kind.failed(error);
            wakers.extend(self.settle(token, outcome, &mut freed));
        }
        in_flight.release(freed);
        wakers
    }
}

/// A future for a request's result. Dropping it early withdraws a proposal that no leader has yet. Its slot is then
/// freed by the result or the deadline.
///
/// The poll that returns the result also frees the slot, so the future must not be polled again.
#[derive(Debug)]
pub(crate) struct Waiting {
    mailbox: Arc<Mailbox>,
    token: RequestToken,
}

impl Waiting {
    /// Restricts further attempts to submit the proposal. Its result still arrives.
    pub(crate) fn set_interest(&self, interest: Interest) {
        self.if_unanswered(|slot| slot.call.set(self.token, interest));
    }

    /// Stops waiting for the result without withdrawing the proposal.
    pub(crate) fn detach(self) {
        // `drop` runs next. It withdraws the proposal only if the slot is still `Waiting`.
        self.if_unanswered(|slot| slot.state = SlotState::Abandoned);
    }

    fn if_unanswered(&self, change: impl FnOnce(&mut Slot)) {
        let slot = &mut lock(&self.mailbox.waiters).slots[self.token.slot()];
        if slot.generation == self.token.generation() && slot.is_unanswered() {
            change(slot);
        }
    }
}

impl Future for Waiting {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let mut waiters = lock(&self.mailbox.waiters);
        let slot = self.token.slot();
        let entry = &mut waiters.slots[slot];
        assert_eq!(entry.generation, self.token.generation(), "a slot is not reused while its handler waits");
        match std::mem::replace(&mut entry.state, SlotState::Free) {
            SlotState::Ready(outcome) => {
                waiters.free_slot(slot);
                if let Outcome::Response(Ok(result)) = &outcome {
                    // Count the entry's apply time as work of the call that is being polled.
                    work::add(result.apply_time);
                }
                Poll::Ready(outcome)
            }
            SlotState::Waiting(Some(waker)) if waker.will_wake(cx.waker()) => {
                entry.state = SlotState::Waiting(Some(waker));
                Poll::Pending
            }
            _ => {
                entry.state = SlotState::Waiting(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut waiters = lock(&self.mailbox.waiters);
        let slot = self.token.slot();
        let entry = &mut waiters.slots[slot];
        // The result was taken, and the slot now serves another request.
        if entry.generation != self.token.generation() {
            return;
        }
        match entry.state {
            SlotState::Waiting(_) => {
                entry.state = SlotState::Abandoned;
                entry.call.set(self.token, Interest::Ended);
            }
            SlotState::Ready(_) => waiters.free_slot(slot),
            SlotState::Free | SlotState::Abandoned => {}
        }
    }
}

/// The dispatch task of one runtime. It never completes.
///
/// It is woken by a handler that queues a request, by [`Mailbox::deliver`] and by [`Mailbox::sweep`]. Its waker is
/// stored in both the waiter table and the outcome queue, so that a delivery needs only the queue's lock.
pub(crate) struct Dispatcher {
    mailbox: Arc<Mailbox>,
    raft: Arc<Queue<Event>>,
    now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// This buffer and `wakers` are empty between polls. They are kept to reuse their memory.
    outcomes: Vec<(RequestToken, Outcome)>,
    wakers: Vec<Waker>,
}

impl Dispatcher {
    pub(crate) fn new(
        mailbox: Arc<Mailbox>,
        raft: Arc<Queue<Event>>,
        now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    ) -> Self {
        Self { mailbox, raft, now_ms, outcomes: Vec::new(), wakers: Vec::new() }
    }

    /// Takes the delivered results. Registers the waker first, so that no delivery is missed.
    fn take_outcomes(&mut self, cx: &Context<'_>) {
        let mut outcomes = lock(&self.mailbox.outcomes);
        if !outcomes.dispatcher.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            outcomes.dispatcher = Some(cx.waker().clone());
        }
        debug_assert!(self.outcomes.is_empty(), "the previous poll has settled all its results");
        std::mem::swap(&mut outcomes.outcomes, &mut self.outcomes);
    }

    /// Stores the delivered results, times out overdue requests if a sweep was requested, and wakes their handlers.
    /// Then passes new requests to Raft. Fails if Raft has stopped.
    fn settle_and_send(&mut self, cx: &Context<'_>) -> Result<(), Error> {
        let mut waiters = lock(&self.mailbox.waiters);
        if !waiters.dispatcher.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
            waiters.dispatcher = Some(cx.waker().clone());
        }

        let mut freed = Load::default();
        for (token, outcome) in self.outcomes.drain(..) {
            self.wakers.extend(waiters.settle(token, outcome, &mut freed));
        }
        self.mailbox.in_flight.release(freed);

        if self.mailbox.sweep_requested.swap(false, Relaxed) {
            let now_ms = (self.now_ms)();
            let is_overdue = |slot: &Slot| slot.is_unanswered() && slot.deadline_ms <= now_ms;
            let slots: Vec<_> = (0..waiters.slots.len()).filter(|slot| is_overdue(&waiters.slots[*slot])).collect();
            self.wakers.extend(waiters.fail(&slots, Error::Timeout, &self.mailbox.in_flight));
        }

        let proposals = std::mem::take(&mut waiters.proposals);
        let reads = std::mem::take(&mut waiters.reads);
        let queries = std::mem::take(&mut waiters.lease_queries);
        let ended_turns = std::mem::take(&mut waiters.ended_turns);
        drop(waiters);
        self.wakers.drain(..).for_each(Waker::wake);

        let events = [
            (!proposals.is_empty()).then_some(Event::Propose(proposals)),
            (!reads.is_empty()).then_some(Event::Read(reads)),
            (!queries.is_empty()).then_some(Event::LeaseQueries(queries)),
            (!ended_turns.is_empty()).then_some(Event::TurnsEnded(ended_turns)),
        ];
        if events.iter().all(Option::is_none) {
            return Ok(());
        }
        // If the Raft thread is asleep, this thread may run its step to save the wake-up.
        let is_raft_running =
            self.raft.with_inline_steps(|| events.into_iter().flatten().all(|event| self.raft.push(event)));
        if is_raft_running { Ok(()) } else { Err(Error::Stopped) }
    }
}

impl Future for Dispatcher {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.take_outcomes(cx);
        if let Err(error) = self.settle_and_send(cx) {
            self.mailbox.fail_all(error);
        }
        Poll::Pending
    }
}

//! Administrators that hand the lock over through the server's own `Admin.HandOver`, and the clients' part in that.
//!
//! Two administrators work at once, and neither waits for a response before its next call. Calls are therefore late,
//! repeated, and in each other's way.

use bytes::Bytes;
use conclave_storage::types::Revision;
use conclave_wire::conclave::{
    admin::v1::{HandOverRequest, HandOverResponse, hand_over_response::Outcome},
    v1::{LeaveRequest, lock_event::State},
};
use rand::{RngExt, seq::IndexedRandom};

use super::{LOCK_NAME, queue_range};
use crate::{
    api_runtime::HandoverCall,
    observation::Observation,
    peer_queries::PeerQuery,
    schedule::{Task, Thread},
    world::World,
};

pub(crate) const CALLERS: usize = 2;

const CALL_INTERVAL_US: std::ops::Range<u64> = 20_000..200_000;
/// How long a holder's work may take to end.
const MAX_STOP_MS: u64 = 600;
/// A slow query lets the queue change between a call's read and its request.
const MAX_SLOW_QUERY_US: u64 = 600_000;

/// The request that each administrator repeats, if it is handing the lock over.
pub(crate) type Handovers = [Option<HandOverRequest>; CALLERS];

impl World {
    /// Makes an administrator's next call, at a random member.
    pub(crate) fn call_handover(&mut self, caller: usize) {
        if self.healing {
            return;
        }
        let later = self.rng.random_range(CALL_INTERVAL_US);
        self.schedule.after(later, Task::Handover(caller));

        let Some(&member) = self.serving().choose(&mut self.rng) else { return };
        let Some(request) = self.handovers[caller].clone().or_else(|| self.first_call()) else { return };
        if request.holder_token != 0 {
            self.observe(&Observation::HolderNamed(Revision(request.holder_token)));
        }
        let called = self.checker.committed().position().revision;
        let seed = self.rng.random();
        self.api_of(member, seed).hand_over(HandoverCall { caller, request, called });
        self.wake_thread(member, Thread::Api);
    }

    /// Sometimes begins a handover: to the first waiter, or to the last.
    fn first_call(&mut self) -> Option<HandOverRequest> {
        let committed = self.checker.committed();
        let queue = committed.read(&queue_range(), committed.position().revision);
        let last_token = queue.iter().map(|kv| kv.create_revision).max()?;

        let successor_token = if self.rng.random_ratio(1, 4) { 0 } else { last_token };
        let request = HandOverRequest { name: Bytes::from_static(LOCK_NAME), successor_token, ..Default::default() };
        self.rng.random_ratio(1, 8).then_some(request)
    }

    pub(super) fn handle_handover_response(&mut self, call: HandoverCall, response: &HandOverResponse) {
        let HandoverCall { caller, request, called } = call;
        let (holder, successor) = (Revision(request.holder_token), Revision(request.successor_token));
        let outcome = response.outcome();
        self.trace(format_args!("handover from token {holder} to {successor}: {outcome:?}"));

        let current = &mut self.handovers[caller];
        match outcome {
            Outcome::Ready => {
                let [holder_token, successor_token] =
                    [&response.holder, &response.successor].map(|one| one.as_ref().expect("both were found").token);
                current.get_or_insert(HandOverRequest { holder_token, successor_token, ..request });
            }
            Outcome::AskedHolder => self.observe(&Observation::HolderAsked { holder, successor, called }),
            Outcome::AskedWaiters | Outcome::Granting | Outcome::CannotAsk => {}
            _ => {
                let has_ended = current.take_if(|current| *current == request).is_some();
                self.counts.handovers += u64::from(has_ended && outcome == Outcome::Done);
                self.counts.handovers_overtaken += u64::from(has_ended && outcome != Outcome::Done);
            }
        }
    }

    pub(super) fn send_peer_query(&mut self, query: PeerQuery) {
        let max_us = if self.rng.random_ratio(1, 10) { MAX_SLOW_QUERY_US } else { self.options.network_us * 2 };
        let delay_us = self.rng.random_range(0..=max_us);
        self.schedule.after(delay_us, Task::PeerQuery(Box::new(query)));
    }

    /// Lets a member answer another one's query about its lock clients, unless it cannot be reached.
    pub(crate) fn peer_query_arrives(&mut self, query: Box<PeerQuery>) {
        let (from, to) = (Self::index_of(query.from), Self::index_of(query.to));
        let Some(machine) = self.machines.get(to) else { return };
        if self.is_paused(to) {
            return self.postpone(to, Task::PeerQuery(query));
        }

        if let Some(api) = machine.member.as_ref().and_then(|running| running.api.as_ref())
            && !self.network.cuts((query.from, query.to))
        {
            api.answer(*query);
            self.wake_thread(to, Thread::Api);
        }
        self.wake_thread(from, Thread::Api);
    }

    /// Lets a waiter leave the queue, or a holder begin to stop its work. Both ask for the lock again later.
    pub(super) fn handle_leave_request(&mut self, at: usize, request: LeaveRequest) {
        let Some(last) = self.session(at).lock.as_ref().and_then(|lock| lock.last.clone()) else { return };
        let is_in_expected_state = last.state == request.state;
        if last.id != request.id || !is_in_expected_state {
            self.counts.leave_requests_ignored += u64::from(last.id == request.id);
            return;
        }

        if last.state() == State::Held {
            self.step_down(at, Revision(last.token));
        } else {
            self.counts.waiters_left += 1;
            self.release_lock(at);
        }
    }

    fn step_down(&mut self, at: usize, token: Revision) {
        let now_ms = self.true_ms();
        let work_ends_ms = now_ms + self.rng.random_range(0..MAX_STOP_MS);
        let session = self.session(at);
        if session.stopping_work.is_some_and(|(stopping, _)| stopping == token) {
            return;
        }

        session.stopping_work = Some((token, work_ends_ms));
        session.lock.as_mut().expect("it holds the lock").held_until_ms = Some(work_ends_ms);
        self.trace(format_args!("holder {at} steps down"));
        self.observe(&Observation::SteppedDown(token));
    }
}

//! Simulated clients that contend for a lock, each with a session. Heartbeats, session timing, lease expiry and the
//! wait queue use production code. Only the stream is simulated, with delays and failures at either end.
//!
//! They run only when clock rates match, because session guarantees tolerate only 0.1% drift.

use bytes::Bytes;
use conclave_client::{Heartbeat, State};
use conclave_replica::raft::message::LeaseOp;
use conclave_state::{
    mvcc::KeyRange,
    session::{
        Hold, Promises, Rule, Terms, WaitMode, WaitOutcome, Waiters, leases_written,
        requests::{Enter, created_at, leave, ops},
        suffix,
    },
};
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{
    conclave::{
        raft::v1::{LeaseGrant, command::Kind},
        v1::ReleaseRequest,
    },
    etcdserverpb as pb,
};
use rand::RngExt;

use super::{
    clients::{ClientRequest, Pending, Requester},
    observation::{Call, ClientResponse, Observation},
    schedule::Task,
    world::World,
};

pub(super) const HOLDERS: usize = 3;

/// Key prefix of the wait queue.
const QUEUE_PREFIX: &str = "lock/";
/// The protected key, where the holder writes its fencing token.
pub(super) const RESOURCE: &[u8] = b"resource";
/// A prefix unique to the protected key's values.
pub(super) const TOKEN: &str = "token ";
pub(super) const GRACE_MS: u64 = 300;
const HEARTBEAT_US: u64 = 100_000;
/// Long sessions are renewed less often, but would outlast a run. A clock this much faster makes a short one look long.
const LONG_SESSION_SPEED: u64 = 10;
/// This holder's session ends with its last promise, like that of `conclavectl`.
const ENDS_WITH_PROMISE: usize = 2;
/// That holder alternates between this many heartbeats of its own, and as many of another stream that name it.
const SHARED_HEARTBEATS: u64 = 8;
/// The first session ID, above all other lease IDs.
const FIRST_SESSION: u64 = 1 << 40;

/// Returns the key range of the wait queue.
pub(super) fn queue_range() -> KeyRange {
    KeyRange::parse(&Bytes::from_static(QUEUE_PREFIX.as_bytes()), &Bytes::from_static(b"lock0"))
}

fn terms() -> Terms {
    Terms::new(2_000, GRACE_MS.cast_signed(), 0).expect("in range")
}

/// Returns the terms that a member sees if its session clock runs `speed` times as fast.
fn terms_at(speed: u64) -> Terms {
    let speed = speed.cast_signed();
    Terms::new(terms().lease_ttl_ms() * speed, GRACE_MS.cast_signed() * speed, 0).expect("in range")
}

/// A client's lock state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lock {
    Nothing,
    /// Has requested a queue entry.
    Enters,
    /// Queued, with the entry's create revision.
    Waits(Revision),
    Held {
        token: Revision,
        until_us: u64,
    },
}

/// A client, and the member's end of its stream.
pub(super) struct Holder {
    /// Session counter, used to ignore events of earlier sessions.
    generation: u64,
    member: usize,
    session: Option<LeaseId>,
    stream: u64,
    /// Start time of the pending request, on the member's clock.
    requested_ms: u64,
    /// A renewal is in flight to the leader.
    renewing: bool,
    hold: Option<Hold>,
    /// Valid while there is a `hold`.
    promises: Promises,
    /// Until this true time, the client sends nothing and does not notice the end of its stream.
    cut_off_until_ms: u64,
    heartbeat: Heartbeat,
    lock: Lock,
    /// Sequence number of the waiter key.
    waiter_id: u64,
    /// A write is in flight.
    busy: bool,
    /// Acquisitions still required after healing.
    required: u32,
}

impl Holder {
    pub(super) fn new() -> Self {
        let (generation, member, session, stream, requested_ms, renewing) = Default::default();
        let (hold, heartbeat, lock, waiter_id, busy, required) =
            (None, Heartbeat::default(), Lock::Nothing, 1, false, 0);
        Self {
            generation,
            member,
            session,
            stream,
            requested_ms,
            renewing,
            hold,
            promises: Promises::new(terms(), false, 0),
            cut_off_until_ms: 0,
            heartbeat,
            lock,
            waiter_id,
            busy,
            required,
        }
    }

    pub(super) fn require_progress(&mut self) {
        self.required = 1;
    }

    /// Returns whether the client has no session or work left.
    pub(super) fn is_done(&self) -> bool {
        self.required == 0 && self.session.is_none() && !self.busy
    }

    /// Returns the session ID and its safe-until time.
    pub(super) fn promise(&self) -> Option<(i64, u64)> {
        Some((self.session?.0, self.heartbeat.safe_until_ms()))
    }

    /// Returns the token if the client believes that it holds the lock.
    fn believed_token(&self, now_ms: u64) -> Option<Revision> {
        match self.lock {
            Lock::Held { token, .. } if self.heartbeat.state(now_ms) == State::Alive => Some(token),
            _ => None,
        }
    }

    fn key(&self) -> Bytes {
        let session = self.session.map_or(0, |session| session.0);
        Bytes::from(format!("{QUEUE_PREFIX}{session:x}{}", suffix(self.waiter_id, Rule::Holders(1))))
    }

    /// Builds a transaction that joins the queue and releases `releases`.
    fn enter(&self, releases: &[ReleaseRequest]) -> Kind {
        let lease = self.session.map_or(0, |session| session.0);
        let put = pb::PutRequest { key: self.key(), lease, ..Default::default() };
        let prefix = &Bytes::from_static(QUEUE_PREFIX.as_bytes());
        Kind::Txn(Enter { prefix, put, rewrite_if_exists: true, check_empty: releases.is_empty(), releases }.request())
    }
}

impl World {
    pub(super) fn true_ms(&self) -> u64 {
        self.schedule.now_us() / 1_000
    }

    /// Returns how fast the clock of a holder's [`Hold`] runs. Saved seeds have no situation, and keep their meaning.
    fn speed(&self, at: usize) -> u64 {
        if at == 0 && self.options.situation.is_some() { LONG_SESSION_SPEED } else { 1 }
    }

    /// Runs a holder's next step.
    pub(super) fn holder(&mut self, at: usize) {
        let later = self.rng.random_range(HEARTBEAT_US / 2..=HEARTBEAT_US * 3 / 2);
        self.schedule.after(later, Task::Holder(at));
        if self.healing && self.holders[at].required == 0 && self.tenants.are_done() {
            return self.abandon(at);
        }
        self.end_silent_stream(at);
        let (now_ms, holder) = (self.true_ms(), &self.holders[at]);
        let is_silent = holder.heartbeat.silent_ms(now_ms) > 2_000;
        match (holder.session, &holder.hold) {
            (None, _) if holder.busy => {}
            (None, _) => self.begin_session(at),
            (Some(session), _) if self.tenants.is_paused(session.0, now_ms) => {}
            (Some(_), _) if now_ms < holder.cut_off_until_ms => {}
            (Some(_), _) if is_silent || (!self.healing && self.rng.random_ratio(1, 200)) => self.abandon(at),
            (Some(_), None) => self.reopen(at),
            (Some(_), Some(_)) if !self.healing && self.rng.random_ratio(1, 50) => self.cut_link(at),
            (Some(_), Some(_)) => {
                self.send_heartbeat(at);
                self.run_steps(at);
            }
        }
        self.check_holders();
    }

    fn begin_session(&mut self, at: usize) {
        let serving = self.serving();
        if serving.is_empty() {
            return;
        }
        let (member, id) = (serving[self.rng.random_range(0..serving.len())], FIRST_SESSION + self.number());
        let (now_ms, requested_ms) = (self.true_ms(), self.local_ms(member));
        let holder = &mut self.holders[at];
        *holder = Holder {
            generation: holder.generation + 1,
            member,
            requested_ms,
            required: holder.required,
            ..Holder::new()
        };
        holder.heartbeat.open(now_ms);
        let id = i64::try_from(id).expect("a small number");
        self.write_as_holder(at, Kind::LeaseGrant(LeaseGrant { id, ttl_ms: terms().lease_ttl_ms() }));
    }

    fn write_as_holder(&mut self, at: usize, command: Kind) {
        let (generation, member) = (self.holders[at].generation, self.holders[at].member);
        if !self.serving().contains(&member) {
            return;
        }
        self.holders[at].busy = true;
        let op = self.number();
        self.observe(&Observation::Called(op, Call::Write { unique: None }));
        self.propose_as(Requester::Holder { at, generation }, member, op, command);
    }

    /// Handles the result of a holder's write. `None` means an unknown outcome.
    pub(super) fn handle_holder_response(&mut self, at: usize, generation: u64, response: Option<&ClientResponse>) {
        if self.holders[at].generation != generation {
            return;
        }
        self.holders[at].busy = false;
        let Some(ClientResponse::Write { reply: Ok(reply), revision, .. }) = response else {
            // A grant, queue entry or release may have taken effect. Session expiry cleans up.
            return self.abandon(at);
        };
        use conclave_state::state::Reply;
        match (reply, self.holders[at].lock) {
            (Reply::LeaseGrant(grant), _) => {
                let member = self.holders[at].member;
                if !self.serving().contains(&member) {
                    return self.abandon(at);
                }
                let speed = self.speed(at);
                let holder = &mut self.holders[at];
                holder.session = Some(LeaseId(grant.id));
                holder.stream = 1;
                holder.hold = Some(Hold::granted(terms_at(speed), holder.requested_ms * speed));
                self.counts.sessions += 1;
                self.answer_start(at);
            }
            (Reply::Txn(_), Lock::Enters) => self.holders[at].lock = Lock::Waits(*revision),
            _ => {}
        }
    }

    /// Sends a heartbeat to the member.
    fn send_heartbeat(&mut self, at: usize) {
        let now_ms = self.true_ms();
        let holder = &mut self.holders[at];
        let (number, generation, stream) = (holder.heartbeat.beat(now_ms), holder.generation, holder.stream);
        let delay = self.stream_us();
        self.schedule.after(delay, Task::Heartbeat { at, generation, stream, number });
    }

    /// Returns a one-way stream delay, with occasional retransmission.
    fn stream_us(&mut self) -> u64 {
        let default = self.options.network_us;
        if self.options.loss && self.rng.random_ratio(1, 20) { 200_000 } else { self.rng.random_range(0..=default * 2) }
    }

    /// The member responds to a heartbeat, and renews the lease when due.
    pub(super) fn heartbeat_arrives(&mut self, at: usize, generation: u64, stream: u64, number: u64) {
        let member = self.holders[at].member;
        if self.is_paused(member) {
            return self.postpone(member, Task::Heartbeat { at, generation, stream, number });
        }
        let holder = &self.holders[at];
        let Some(hold) = holder.hold.filter(|_| (holder.generation, holder.stream) == (generation, stream)) else {
            return;
        };
        let (now_ms, holder) = (self.local_ms(member), &mut self.holders[at]);
        if at == ENDS_WITH_PROMISE && number / SHARED_HEARTBEATS % 2 == 1 {
            assert!(holder.promises.record_shared_heartbeat(now_ms), "no lost lock was reported");
        } else {
            holder.promises.record_heartbeat(now_ms);
        }
        self.promise(at, number);
        if self.local_ms(member) * self.speed(at) >= hold.renew_ms() && !self.holders[at].renewing {
            self.renew_session(at);
        }
    }

    /// The member responds to the start of a stream.
    fn answer_start(&mut self, at: usize) {
        let now_ms = self.local_ms(self.holders[at].member);
        self.holders[at].promises = Promises::new(terms(), at == ENDS_WITH_PROMISE, now_ms);
        self.promise(at, 0);
    }

    fn promise(&mut self, at: usize, number: u64) {
        let holder = &self.holders[at];
        let (generation, stream, member) = (holder.generation, holder.stream, holder.member);
        let Some(hold) = holder.hold else { return };
        let safe_ms = hold.safe_ms(self.local_ms(member) * self.speed(at)) / self.speed(at);
        let delay = self.stream_us();
        self.schedule.after(delay, Task::Promise { at, generation, stream, number, safe_ms });
    }

    /// Delivers a heartbeat response, unless its stream was replaced.
    pub(super) fn promise_arrives(&mut self, at: usize, by: (u64, u64), number: u64, safe_ms: u64) {
        if (self.holders[at].generation, self.holders[at].stream) == by {
            self.holders[at].heartbeat.acknowledge(number, safe_ms);
            self.check_holders();
        }
    }

    fn renew_session(&mut self, at: usize) {
        let holder = &self.holders[at];
        let (generation, member, stream, Some(lease)) =
            (holder.generation, holder.member, holder.stream, holder.session)
        else {
            return;
        };
        if !self.serving().contains(&member) {
            return;
        }
        self.holders[at].renewing = true;
        let by = Requester::Stream { at, generation, stream, requested_ms: self.local_ms(member) };
        let (op, called) = (LeaseOp::Renew { stream }, self.clocks());
        self.submit(Pending { by, member, query: ClientRequest::Lease { lease, op, called } });
    }

    /// Handles the leader's renewal response. `None` means that the session has ended.
    pub(super) fn handle_session_renewal(&mut self, by: Requester, ttl_ms: Option<i64>) -> bool {
        let Requester::Stream { at, generation, stream, requested_ms } = by else { return true };
        let speed = self.speed(at);
        let holder = &mut self.holders[at];
        if (holder.generation, holder.stream) != (generation, stream) {
            // The stream's handler is gone, so the client is not notified.
            return false;
        }
        holder.renewing = false;
        let Some(ttl_ms) = ttl_ms else {
            holder.hold = None;
            self.abandon(at);
            return true;
        };
        let is_new = holder.hold.is_none();
        holder.hold = Some(Hold::renewed(terms_at(speed), requested_ms * speed, ttl_ms * speed.cast_signed()));
        if is_new {
            self.counts.sessions_moved += 1;
            self.answer_start(at);
        }
        true
    }

    /// Handles a failed renewal. The next heartbeat retries it.
    pub(super) fn not_renewed(&mut self, at: usize, by: (u64, u64)) {
        let holder = &mut self.holders[at];
        if (holder.generation, holder.stream) == by {
            holder.renewing = false;
        }
    }

    /// Opens a new stream to a random member.
    fn reopen(&mut self, at: usize) {
        let (serving, now_ms) = (self.serving(), self.true_ms());
        if serving.is_empty() {
            return;
        }
        let member = serving[self.rng.random_range(0..serving.len())];
        let holder = &mut self.holders[at];
        (holder.member, holder.stream, holder.renewing) = (member, holder.stream + 1, false);
        holder.heartbeat.open(now_ms);
        self.renew_session(at);
    }

    /// Closes the stream. For a session that ends with its promise, the link may also fall silent, or close on one side.
    fn cut_link(&mut self, at: usize) {
        if at == ENDS_WITH_PROMISE {
            self.holders[at].cut_off_until_ms = self.true_ms() + self.rng.random_range(0..GRACE_MS * 2);
            if self.rng.random() {
                return;
            }
        }
        self.break_stream(at);
    }

    /// The member ends a stream whose last promise has run out. The client does not hear of that while it is protected.
    fn end_silent_stream(&mut self, at: usize) {
        let member = self.holders[at].member;
        if self.holders[at].hold.is_none() || self.is_paused(member) {
            return;
        }

        let (now_ms, holder) = (self.local_ms(member), &mut self.holders[at]);
        holder.promises.set_standby(matches!(holder.lock, Lock::Enters | Lock::Waits(_)), now_ms);
        if holder.promises.deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms) {
            holder.cut_off_until_ms = holder.cut_off_until_ms.max(holder.heartbeat.safe_until_ms());
            self.counts.promises_run_out += 1;
            self.break_stream(at);
        }
    }

    /// Closes the stream. The member then notifies the leader.
    fn break_stream(&mut self, at: usize) {
        let now_ms = self.local_ms(self.holders[at].member);
        let holder = &mut self.holders[at];
        let (member, stream) = (holder.member, holder.stream);
        // Discard the old stream's pending responses.
        (holder.stream, holder.renewing) = (stream + 1, false);
        if let (Some(_), Some(lease)) = (holder.hold.take(), holder.session) {
            let remaining_ms = holder.promises.remaining_after_break_ms(now_ms);
            let (generation, delay) = (self.machines[member].boot, self.stream_us());
            self.schedule.after(delay, Task::StreamBroke { member, generation, lease, stream, remaining_ms });
        }
    }

    pub(super) fn stream_broke(&mut self, member: usize, lease: LeaseId, stream: u64, remaining_ms: u64) {
        if !self.serving().contains(&member) {
            return;
        }
        let called = self.clocks();
        self.counts.streams_broken += 1;
        self.trace(format_args!("m{} reports that stream {stream} of lease {lease} broke", member + 1));
        self.observe(&Observation::Shortened { lease, remaining_ms, called: called.clone() });
        let op = LeaseOp::Shorten { stream, remaining_ms };
        self.submit(Pending { by: Requester::Nobody, member, query: ClientRequest::Lease { lease, op, called } });
    }

    /// Simulates a client that crashes or abandons its session.
    fn abandon(&mut self, at: usize) {
        self.break_stream(at);
        let holder = &mut self.holders[at];
        *holder = Holder { generation: holder.generation + 1, required: holder.required, ..Holder::new() };
    }

    pub(super) fn abandon_session(&mut self, session: i64) {
        if let Some(at) = self.holders.iter().position(|holder| holder.session == Some(LeaseId(session))) {
            self.abandon(at);
        }
    }

    /// Drops the streams of a crashed member.
    pub(super) fn disconnect_holders(&mut self, member: usize) {
        self.released.retain(|(by, ..)| *by != member);
        self.holders.iter_mut().filter(|holder| holder.member == member).for_each(|holder| holder.hold = None);
    }

    fn run_steps(&mut self, at: usize) {
        let (now_us, holder) = (self.schedule.now_us(), &self.holders[at]);
        let (lock, key) = (holder.lock, holder.key());
        if holder.busy {
            return;
        }
        match lock {
            Lock::Nothing | Lock::Enters => {
                let enter = holder.enter(&[]);
                self.holders[at].lock = Lock::Enters;
                self.write_as_holder(at, enter);
            }
            Lock::Waits(token) => match self.wait_outcome(at, token) {
                Some((WaitOutcome::Granted, revision, early)) => {
                    self.check_put_is_found(at, token);
                    self.counts.locks_early += u64::from(early);
                    self.observe(&Observation::Acquired { key: key.clone(), token, revision });
                    let until_us = now_us + self.rng.random_range(0..1_000_000);
                    self.holders[at].lock = Lock::Held { token, until_us };
                    self.holders[at].required = 0;
                    self.counts.locks_held += 1;
                    self.check_holders();
                    self.write_as_holder(at, write_fenced(&key, token));
                }
                Some((WaitOutcome::KeyDeleted, ..)) => self.abandon(at),
                Some((WaitOutcome::Blocked, ..)) | None => {}
            },
            Lock::Held { until_us, .. } if now_us < until_us => {}
            // All its writes were acknowledged.
            Lock::Held { token, .. } => {
                let member = self.holders[at].member;
                if self.serving().contains(&member) {
                    self.released.insert((member, token, key.clone()));
                    self.observe(&Observation::Released(token));
                }
                let release = ReleaseRequest { key, token: token.0, answered: true };
                let holder = &mut self.holders[at];
                let write = if self.rng.random() {
                    holder.lock = Lock::Nothing;
                    Kind::Txn(leave(&release))
                } else {
                    (holder.lock, holder.waiter_id) = (Lock::Enters, holder.waiter_id + 1);
                    holder.enter(&[release])
                };
                self.write_as_holder(at, write);
            }
        }
    }

    /// Returns the member's decision for this waiter, its revision, and whether earlier waiter keys remain.
    fn wait_outcome(&self, at: usize, token: Revision) -> Option<(WaitOutcome, Revision, bool)> {
        let holder = &self.holders[at];
        let running = self.machines[holder.member].member.as_ref()?;
        let view = running.state().published().load_full();
        let keys = super::oracle::collect(&view.view, view.position, queue_range(), Revision(0))
            .expect("the current revision");
        let early = keys.iter().any(|kv| kv.create_revision < token.0);
        let mut waiters = Waiters::default();
        waiters.read(keys.into_iter().map(|kv| (kv.key, Revision(kv.create_revision))), view.position.revision);
        for (_, created, key) in self.released.iter().filter(|(member, ..)| *member == holder.member) {
            assert!(waiters.release(key, *created).is_empty(), "there are no waiters yet");
        }
        let (_, reported) = waiters.wait((holder.key(), token), Rule::Holders(1), WaitMode::WhileKeyExists, ());
        reported.first().map(|((), outcome)| (*outcome, view.position.revision, early))
    }

    /// A member sweeps a session's keys only after it has found a put on it, also across snapshots and compactions.
    fn check_put_is_found(&self, at: usize, revision: Revision) {
        let holder = &self.holders[at];
        let Some((running, session)) = self.machines[holder.member].member.as_ref().zip(holder.session) else { return };
        let written = leases_written(&running.state().published().load_full(), revision, usize::MAX);
        assert!(written.is_none_or(|leases| leases.contains(&session)), "the put at {revision} was missed");
    }

    /// Reports to the checker which clients believe that they hold the lock.
    fn check_holders(&mut self) {
        let now_ms = self.true_ms();
        let believers: Vec<_> = self.holders.iter().filter_map(|holder| holder.believed_token(now_ms)).collect();
        if !believers.is_empty() {
            self.observe(&Observation::Held(believers));
        }
    }
}

/// Builds a fenced write, which has no effect for a stale holder.
fn write_fenced(key: &Bytes, token: Revision) -> Kind {
    let put = pb::PutRequest {
        key: Bytes::from_static(RESOURCE),
        value: Bytes::from(format!("{TOKEN}{}", token.0)),
        ..Default::default()
    };
    let (compare, success) = (vec![created_at(key, token)], ops([pb::request_op::Request::RequestPut(put)]));
    Kind::Txn(pb::TxnRequest { compare, success, failure: Vec::new() })
}

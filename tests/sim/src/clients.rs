//! Simulated clients. Each has one request in flight, and switches members on failure. The checker sees all requests
//! and responses.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    mvcc::{self, KeyRange, ReadView},
    state,
};
use conclave_storage::types::{LeaseId, MemberId, Revision};
use conclave_wire::{
    conclave::raft::v1::{Caller, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
    mvccpb::KeyValue,
};
use rand::RngExt;

use super::{
    commands,
    guard::JoinCall,
    observation::{Call, ClientResponse, Observation, Op, PastRead, Renewed, Watch},
    oracle::{all_keys, collect, hashed},
    schedule::{Task, Thread},
    trace::kind,
    watcher::Watcher,
    world::World,
};

/// Delay before trying another member.
const RECONNECT_US: u64 = 50_000;
/// Mean poll interval of watchers and historical readers.
const POLL_INTERVAL_US: u64 = 60_000;

pub(super) struct Client {
    /// Index of the current member.
    member: usize,
    pub(super) busy: bool,
    /// A write with unknown outcome, to be retried.
    retry: Option<Write>,
    /// Requests that must still succeed after healing.
    pub(super) required: u32,
    /// The identity from the last authentication.
    pub(super) token: Option<Caller>,
}

/// A write, the same in every attempt.
#[derive(Clone)]
pub(super) struct Write {
    pub(super) op: Op,
    pub(super) command: Kind,
    pub(super) idempotency: Bytes,
    /// Of the latest attempt.
    pub(super) caller: Option<Caller>,
    attempts: u32,
}

#[derive(Clone)]
pub(super) enum ClientRequest {
    Write(Write),
    Read {
        op: Op,
        range: KeyRange,
    },
    /// A serializable read of all keys that arrives while the member starts.
    EarlyRead {
        op: Op,
    },
    /// Renews a lease.
    Lease {
        lease: LeaseId,
        called: Vec<(MemberId, u64)>,
    },
    /// Lists the members.
    Members {
        op: Op,
    },
    /// A new member's join request. A successful claim is recorded in the log.
    Join(JoinCall),
}

/// The requester that waits for a response.
#[derive(Clone, Copy)]
pub(super) enum Requester {
    Client(usize),
    Operator(usize),
    NewMember {
        index: usize,
        boot: u64,
    },
    /// A lock client that writes under the lock with this ID.
    Holder {
        at: usize,
        lock: u64,
    },
    Tenant {
        session: i64,
        call: u64,
    },
    Nobody,
}

impl fmt::Display for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(client) => write!(f, "c{client}"),
            Self::Operator(operator) => write!(f, "operator {operator}"),
            Self::NewMember { index, .. } => write!(f, "newcomer m{}", index + 1),
            Self::Holder { at, .. } => write!(f, "holder {at}"),
            Self::Tenant { session, .. } => write!(f, "tenant {session:x}"),
            Self::Nobody => write!(f, "nobody"),
        }
    }
}

/// One attempt in flight.
pub(super) struct Pending {
    pub(super) by: Requester,
    pub(super) member: usize,
    pub(super) query: ClientRequest,
}

impl Pending {
    pub(super) fn is_write(&self) -> bool {
        matches!(self.query, ClientRequest::Write(_))
    }

    pub(super) fn is_change(&self) -> bool {
        match &self.query {
            ClientRequest::Write(write) => state::changes_membership(&write.command),
            ClientRequest::Join(call) => call.request.claim.is_some(),
            _ => false,
        }
    }

    pub(super) fn is_join(&self) -> bool {
        matches!(self.by, Requester::NewMember { .. })
    }
}

/// A reader that takes its view now and reads later, when history may have been dropped under it.
pub(super) struct SlowReader {
    pub(super) member: usize,
    view: Arc<ReadView>,
    revision: Revision,
}

impl Client {
    pub(super) fn new(member: usize) -> Self {
        Self { member, busy: false, retry: None, required: 0, token: None }
    }

    pub(super) fn is_done(&self) -> bool {
        !self.busy && self.retry.is_none() && self.required == 0
    }
}

impl World {
    /// The client's next request.
    pub(super) fn client(&mut self, client: usize) {
        if self.clients[client].busy || (self.healing && self.clients[client].is_done()) {
            return;
        }
        let serving = self.serving();
        if self.rng.random_ratio(1, 10) || !serving.contains(&self.clients[client].member) {
            self.clients[client].member = self.any_machine();
        }
        let member = self.clients[client].member;
        if !serving.contains(&member) {
            self.schedule.after(RECONNECT_US, Task::Client(client));
            return;
        }
        if let Some(again) = self.clients[client].retry.take() {
            self.counts.repeated += 1;
            return self.write(Requester::Client(client), member, again);
        }
        if self.healing {
            // The liveness check requires a response to one write and one read.
            return if self.clients[client].required > 1 {
                self.last_write(client, member)
            } else {
                self.read(client, member)
            };
        }
        match self.rng.random_range(0..100) {
            0..60 => self.new_write(client, member),
            60..80 => self.read(client, member),
            80..88 => self.serializable_read(client, member),
            88..96 => self.renew(client, member),
            _ => self.hash(client, member),
        }
    }

    fn new_write(&mut self, client: usize, member: usize) {
        let op = self.number();
        let revision = self.checker.committed().position().revision;
        let command = commands::random(&mut self.rng, &mut self.leases, op, revision);
        let command = self.mix_in_registry_writes(command);
        let command = self.mix_in_history(command, op);
        let repeats = matches!(command, Kind::Put(_) | Kind::PutNumbered(_)) && self.rng.random_bool(0.5);
        let idempotency = if repeats { Bytes::from(format!("request {op}")) } else { Bytes::new() };
        self.call_write(client, member, Write { op, command, idempotency, caller: None, attempts: 0 });
    }

    fn last_write(&mut self, client: usize, member: usize) {
        let op = self.number();
        // Larger than the queue of the watch hub. Watchers must get it although no later revision reveals the gap.
        let value = Bytes::from(format!("{op:.<4000}"));
        let put = pb::PutRequest { key: commands::key(&mut self.rng), value, ..Default::default() };
        self.call_write(
            client,
            member,
            Write { op, command: Kind::Put(put), idempotency: Bytes::new(), caller: None, attempts: 0 },
        );
    }

    fn call_write(&mut self, client: usize, member: usize, write: Write) {
        let unique = writes_value(&write.command).then(|| Bytes::from(write.op.to_string()));
        self.observe(&Observation::Called(write.op, Call::Write { unique }));
        self.write(Requester::Client(client), member, write);
    }

    /// Proposes a command for a requester other than a regular client.
    pub(super) fn propose_as(&mut self, by: Requester, member: usize, op: Op, command: Kind) {
        self.write(by, member, Write { op, command, idempotency: Bytes::new(), caller: None, attempts: 0 });
    }

    fn any_machine(&mut self) -> usize {
        let here = self.active_machines();
        here[self.rng.random_range(0..here.len())]
    }

    fn write(&mut self, by: Requester, member: usize, mut write: Write) {
        write.attempts += 1;
        self.trace(format_args!("{by} asks m{}: {}", member + 1, show(&write)));
        // An idempotency key belongs to one user, so a retry may have a new token but keeps its user.
        write.caller = match (write.caller.take(), self.caller(by, member)) {
            (Some(first), Some(token)) => Some(Caller { user: first.user, ..token }),
            (_, token) => token,
        };
        self.submit(Pending { by, member, query: ClientRequest::Write(write) });
    }

    fn read(&mut self, client: usize, member: usize) {
        let op = self.number();
        let range = KeyRange::parse(&commands::key(&mut self.rng), &commands::range_end(&mut self.rng));
        self.observe(&Observation::Called(op, Call::Read { range: range.clone(), linearizable: true }));
        self.submit(Pending { by: Requester::Client(client), member, query: ClientRequest::Read { op, range } });
    }

    pub(super) fn read_during_start(&mut self, member: usize) {
        let op = self.number();
        self.observe(&Observation::Called(op, Call::Read { range: all_keys(), linearizable: false }));
        self.submit(Pending { by: Requester::Nobody, member, query: ClientRequest::EarlyRead { op } });
    }

    fn renew(&mut self, client: usize, member: usize) {
        let lease = self.leases.any(&mut self.rng);
        let query = ClientRequest::Lease { lease, called: self.clocks() };
        self.submit(Pending { by: Requester::Client(client), member, query });
    }

    /// Races a renewal with the apply of a revocation that may just have committed. Random renewals rarely meet one.
    pub(super) fn renew_revoked_lease(&mut self, leader: usize) {
        // Saved seeds have no situation, and keep their meaning.
        if self.options.situation.is_none() || self.healing {
            return;
        }
        let revoked = self.pending().find_map(|pending| match &pending.query {
            ClientRequest::Write(Write { command: Kind::LeaseRevoke(revoke), .. }) => Some(LeaseId(revoke.id)),
            _ => None,
        });
        if let Some(lease) = revoked.filter(|_| self.serving().contains(&leader)) {
            let query = ClientRequest::Lease { lease, called: self.clocks() };
            self.submit(Pending { by: Requester::Nobody, member: leader, query });
        }
    }

    pub(super) fn renewed(&mut self, by: Requester, lease: LeaseId, ttl_ms: Option<i64>, called: Vec<(MemberId, u64)>) {
        if let Some(ttl_ms) = ttl_ms {
            self.counts.leases_renewed += 1;
            self.trace(format_args!("{by} renewed lease {lease}"));
            self.observe(&Observation::Renewed(Renewed { lease, ttl_ms, called }));
        }
        self.advance(by, true);
    }

    pub(super) fn response(&mut self, by: Requester, op: Op, response: ClientResponse) {
        match &response {
            ClientResponse::Write { reply: Ok(_), .. } => self.counts.acknowledged += 1,
            ClientResponse::Write { reply: Err(error), .. } => self.handle_auth_error(by, *error),
            _ => {}
        }
        match by {
            Requester::Holder { at, lock } => self.holders[at].complete_write(lock),
            Requester::Tenant { session, call } => self.handle_tenant_response(session, call, Some(&response)),
            _ => {}
        }
        self.observe(&Observation::Responded(op, response));
        self.advance(by, true);
    }

    pub(super) fn rejected(&mut self, pending: Pending, error: Error) {
        self.trace(format_args!("m{} fails the request of {}: {error}", pending.member + 1, pending.by));
        let definite = matches!(
            error,
            Error::RequestTooManyRequests
                | Error::ContextDeadlineExceeded
                | Error::NoSpace
                | Error::NoLeader
                | Error::LeaderChanged
        );
        match pending.query {
            ClientRequest::Write(write) if definite && write.attempts == 1 => {
                self.counts.rejected += 1;
                self.observe(&Observation::Rejected(write.op));
                self.advance(pending.by, false);
            }
            query => self.unknown(Pending { query, ..pending }),
        }
    }

    /// Records an unknown outcome, or schedules a retry with the idempotency key.
    pub(super) fn unknown(&mut self, pending: Pending) {
        self.counts.unknown += 1;
        match pending.query {
            ClientRequest::Write(write) if write.idempotency.is_empty() => self.observe(&Observation::Lost(write.op)),
            ClientRequest::Write(write) => match pending.by {
                Requester::Client(client) => self.clients[client].retry = Some(write),
                _ => unreachable!("only clients repeat requests"),
            },
            ClientRequest::Read { op, .. } | ClientRequest::EarlyRead { op } | ClientRequest::Members { op } => {
                self.observe(&Observation::Lost(op))
            }
            ClientRequest::Lease { .. } | ClientRequest::Join(_) => {}
        }
        self.advance(pending.by, false);
    }

    /// Disconnects all clients of a crashed member.
    pub(super) fn disconnect_clients(&mut self, member: usize) {
        let lost: Vec<_> = self.requests.extract_if(.., |_, request| request.pending.member == member).collect();
        lost.into_iter().for_each(|(_, request)| self.unknown(request.pending));
        self.watchers.iter_mut().filter(|watcher| watcher.member == Some(member)).for_each(Watcher::disconnect);
        self.disconnect_holders(member);
        self.slow = self.slow.take().filter(|slow| slow.member != member);
    }

    pub(super) fn advance(&mut self, by: Requester, healthy: bool) {
        let client = match by {
            Requester::Client(client) => client,
            Requester::Operator(operator) => return self.operators.busy[operator] = false,
            Requester::NewMember { index, boot } => return self.retry_join(index, boot),
            Requester::Tenant { session, call } if !healthy => return self.handle_tenant_response(session, call, None),
            Requester::Holder { .. } | Requester::Tenant { .. } | Requester::Nobody => {
                return;
            }
        };
        self.clients[client].busy = false;
        if healthy {
            self.clients[client].required = self.clients[client].required.saturating_sub(1);
        } else {
            self.clients[client].member = self.any_machine();
        }
        let delay = self.think_us();
        self.schedule.after(delay, Task::Client(client));
    }

    fn serializable_read(&mut self, client: usize, member: usize) {
        let op = self.number();
        let range = KeyRange::parse(&commands::key(&mut self.rng), &commands::range_end(&mut self.rng));
        self.observe(&Observation::Called(op, Call::Read { range: range.clone(), linearizable: false }));
        let running = self.machines[member].member.as_ref().expect("it serves");
        let view = running.state().published().load_full();
        self.counts.serializable_reads += 1;
        self.show(Requester::Client(client), member, op, &view, range);
    }

    /// Serves a read from `view` if its permissions allow the caller.
    pub(super) fn show(&mut self, by: Requester, member: usize, op: Op, view: &ReadView, range: KeyRange) {
        self.observe(&Observation::Served(self.machines[member].id, view.applied));
        let caller = self.caller(by, member);
        if self.may_read(by, view, &range, caller.as_ref()) {
            let (revision, kvs) = found(view, range);
            self.observe_returned_keys(view, caller, &kvs);
            self.observe(&Observation::Responded(op, ClientResponse::Read { revision, kvs }));
        } else {
            self.observe(&Observation::Rejected(op));
        }
        self.advance(by, true);
    }

    fn hash(&mut self, client: usize, member: usize) {
        let running = self.machines[member].member.as_ref().expect("it serves");
        let hashed = hashed(self.machines[member].id, running.state());
        self.counts.hashes += 1;
        self.observe(&hashed);
        self.advance(Requester::Client(client), true);
    }

    pub(super) fn past_read(&mut self) {
        let delay = self.rng.random_range(0..POLL_INTERVAL_US * 2);
        self.schedule.after(delay, Task::PastRead);
        let Some(slow) = self.slow.take() else {
            let serving = self.serving();
            if serving.is_empty() {
                return;
            }
            let member = serving[self.rng.random_range(0..serving.len())];
            let view = self.machines[member].member.as_ref().expect("it serves").state().published().load_full();
            let first = view.position.compacted.max(Revision::FIRST).0;
            let revision = Revision(self.rng.random_range(first..=view.position.revision.0));
            self.slow = Some(SlowReader { member, view, revision });
            return;
        };
        let Some(running) = &self.machines[slow.member].member else { return };
        let range = KeyRange::parse(&commands::key(&mut self.rng), &commands::range_end(&mut self.rng));
        let published = running.state().published();
        let found = mvcc::read_unless_compacted(&published, &slow.view, slow.revision, |view| {
            collect(&view.view, view.position, range.clone(), slow.revision)
        });
        let compacted = published.load().position.compacted;
        match &found {
            Ok(_) => self.counts.past_reads += 1,
            Err(_) => self.counts.past_reads_rejected += 1,
        }
        self.observe(&Observation::Past(PastRead { range, revision: slow.revision, compacted, found }));
    }

    pub(super) fn watcher(&mut self, watcher: usize) {
        let delay = self.rng.random_range(0..POLL_INTERVAL_US * 2);
        self.schedule.after(delay, Task::Watcher(watcher));
        let serving = self.serving();
        let Some(member) = self.watchers[watcher].member else {
            if !serving.is_empty() {
                let member = serving[self.rng.random_range(0..serving.len())];
                self.open(watcher, member);
            }
            return;
        };
        let Some(running) = &self.machines[member].member else { return };
        let reported = self.watchers[watcher].take(running.handle.watch_inbox());
        match self.rng.random_range(0..100) {
            0..5 => self.watchers[watcher].request_progress(running.handle.watch_inbox()),
            5..7 if !self.healing => self.watchers[watcher].close(running.handle.watch_inbox()),
            _ => {}
        }
        for watch in reported {
            match &watch {
                Watch::Delivered { events, .. } => {
                    let options = &self.watchers[watcher].options;
                    self.counts.watch_events += events.len() as u64;
                    self.counts.watch_filtered += u64::from(options.no_put || options.no_delete);
                }
                Watch::Progress { .. } => self.counts.watch_progress += 1,
                Watch::Compacted { .. } => self.counts.watchers_compacted += 1,
                _ => {}
            }
            self.observe(&Observation::Watch(watcher, watch));
        }
        self.wake_thread(member, Thread::Watch);
    }

    fn open(&mut self, watcher: usize, member: usize) {
        if !self.healing && self.rng.random_ratio(1, 8) {
            let ahead = self.checker.committed().position().revision.0 + self.rng.random_range(2..10);
            self.watchers[watcher].skip_to(Revision(ahead));
        }
        let running = self.machines[member].member.as_ref().expect("it serves");
        let opened = self.watchers[watcher].open(member, running.handle.watch_inbox());
        if let Watch::Opened { start, .. } = &opened {
            self.counts.watch_resumed += u64::from(start.0 > 0);
            self.counts.watch_future += u64::from(*start > running.state().read_view().position.revision.next());
        }
        self.observe(&Observation::Watch(watcher, opened));
        self.wake_thread(member, Thread::Watch);
    }
}

fn found(view: &ReadView, range: KeyRange) -> (Revision, Vec<KeyValue>) {
    let kvs = collect(&view.view, view.position, range, Revision(0)).expect("the current revision");
    (view.position.revision, kvs)
}

fn writes_value(command: &Kind) -> bool {
    match command {
        Kind::Put(_) | Kind::PutNumbered(_) => true,
        Kind::Txn(txn) | Kind::EssentialTxn(txn) => {
            txn.success.iter().any(|op| matches!(op.request, Some(Request::RequestPut(_))))
        }
        _ => false,
    }
}

fn show(write: &Write) -> String {
    let again = if write.attempts > 1 { format!(" (attempt {})", write.attempts) } else { String::new() };
    let description = kind(&write.command);
    format!("op {} {description}{again}", write.op)
}

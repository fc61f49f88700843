//! Simulated clients. Each has one request in flight, and switches members on failure. The checker sees all requests
//! and responses.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use conclave_node::startup::join::JoinAsk;
use conclave_proto::{
    conclave::raft::v1::{Caller, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
    mvccpb::KeyValue,
};
use conclave_replica::raft::message::LeaseWish;
use conclave_state::{
    error::Error,
    mvcc::{self, KeyRange, ReadView},
    state,
};
use conclave_storage::types::{LeaseId, MemberId, Revision};
use rand::RngExt;

use super::{
    commands,
    observation::{Answer, Call, Op, PastRead, Renewed, Seen, Watch},
    oracle::{collect, everything, hashed},
    schedule::{Task, Thread},
    trace::kind,
    watcher::Watcher,
    world::World,
};

/// Delay before trying another member.
const RECONNECT_US: u64 = 50_000;
/// Mean poll interval of watchers and historical readers.
const LOOK_US: u64 = 60_000;

pub(super) struct Client {
    /// Index of the current member.
    member: usize,
    pub(super) busy: bool,
    /// A write with unknown outcome, to be retried.
    again: Option<Write>,
    /// Requests that must still succeed after healing.
    pub(super) owed: u32,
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
pub(super) enum Asked {
    Write(Write),
    Read {
        op: Op,
        range: KeyRange,
    },
    /// A serializable read of all keys that arrives while the member starts.
    EarlyRead {
        op: Op,
    },
    /// Renews or shortens a lease.
    Lease {
        lease: LeaseId,
        wish: LeaseWish,
        called: Vec<(MemberId, u64)>,
    },
    /// Lists the members.
    Members {
        op: Op,
    },
    /// A new member's join request. A successful claim is recorded in the log.
    Who(JoinAsk),
}

/// The requester that waits for a response.
#[derive(Clone, Copy)]
pub(super) enum Asker {
    Client(usize),
    Operator(usize),
    Newcomer {
        place: usize,
        life: u64,
    },
    /// A lock client, in one of its sessions.
    Holder {
        at: usize,
        life: u64,
    },
    /// The member that serves a lock client's stream.
    Stream {
        at: usize,
        life: u64,
        stream: u64,
        asked_ms: u64,
    },
    Tenant {
        session: i64,
        call: u64,
    },
    Nobody,
}

impl fmt::Display for Asker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(client) => write!(f, "c{client}"),
            Self::Operator(operator) => write!(f, "operator {operator}"),
            Self::Newcomer { place, .. } => write!(f, "newcomer m{}", place + 1),
            Self::Holder { at, .. } => write!(f, "holder {at}"),
            Self::Stream { at, stream, .. } => write!(f, "stream {stream} of holder {at}"),
            Self::Tenant { session, .. } => write!(f, "tenant {session:x}"),
            Self::Nobody => write!(f, "nobody"),
        }
    }
}

/// One attempt in flight.
pub(super) struct Pending {
    pub(super) by: Asker,
    pub(super) member: usize,
    pub(super) asked: Asked,
}

impl Pending {
    pub(super) fn is_write(&self) -> bool {
        matches!(self.asked, Asked::Write(_))
    }

    pub(super) fn is_change(&self) -> bool {
        match &self.asked {
            Asked::Write(write) => state::changes_membership(&write.command),
            Asked::Who(ask) => ask.claim.is_some(),
            _ => false,
        }
    }

    pub(super) fn is_of_newcomer(&self) -> bool {
        matches!(self.by, Asker::Newcomer { .. })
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
        Self { member, busy: false, again: None, owed: 0, token: None }
    }

    pub(super) fn is_done(&self) -> bool {
        !self.busy && self.again.is_none() && self.owed == 0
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
        if let Some(again) = self.clients[client].again.take() {
            self.counts.repeated += 1;
            return self.write(Asker::Client(client), member, again);
        }
        if self.healing {
            // A write and a read that must be answered.
            return if self.clients[client].owed > 1 {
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
        let revision = self.judge.truth().position().revision;
        let command = commands::random(&mut self.rng, &mut self.leases, op, revision);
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
        self.see(&Seen::Called(write.op, Call::Write { unique }));
        self.write(Asker::Client(client), member, write);
    }

    /// Proposes a command for a requester other than a regular client.
    pub(super) fn propose_as(&mut self, by: Asker, member: usize, op: Op, command: Kind) {
        self.write(by, member, Write { op, command, idempotency: Bytes::new(), caller: None, attempts: 0 });
    }

    fn any_machine(&mut self) -> usize {
        let here = self.here();
        here[self.rng.random_range(0..here.len())]
    }

    fn write(&mut self, by: Asker, member: usize, mut write: Write) {
        write.attempts += 1;
        self.note(format_args!("{by} asks m{}: {}", member + 1, show(&write)));
        // An idempotency key belongs to one user, so a retry may have a new token but keeps its user.
        write.caller = match (write.caller.take(), self.caller(by, member)) {
            (Some(first), Some(token)) => Some(Caller { user: first.user, ..token }),
            (_, token) => token,
        };
        self.submit(Pending { by, member, asked: Asked::Write(write) });
    }

    fn read(&mut self, client: usize, member: usize) {
        let op = self.number();
        let range = KeyRange::parse(&commands::key(&mut self.rng), &commands::range_end(&mut self.rng));
        self.see(&Seen::Called(op, Call::Read { range: range.clone(), linearizable: true }));
        self.submit(Pending { by: Asker::Client(client), member, asked: Asked::Read { op, range } });
    }

    pub(super) fn read_during_start(&mut self, member: usize) {
        let op = self.number();
        self.see(&Seen::Called(op, Call::Read { range: everything(), linearizable: false }));
        self.submit(Pending { by: Asker::Nobody, member, asked: Asked::EarlyRead { op } });
    }

    fn renew(&mut self, client: usize, member: usize) {
        let (lease, wish) = (self.leases.any(&mut self.rng), LeaseWish::Renew { stream: 0 });
        let asked = Asked::Lease { lease, wish, called: self.clocks() };
        self.submit(Pending { by: Asker::Client(client), member, asked });
    }

    pub(super) fn renewed(
        &mut self,
        by: Asker,
        lease: LeaseId,
        wish: LeaseWish,
        ttl_ms: Option<i64>,
        called: Vec<(MemberId, u64)>,
    ) {
        let is_told = wish.renews() && self.session_told(by, ttl_ms);
        if let Some(ttl_ms) = ttl_ms.filter(|_| is_told) {
            self.counts.leases_renewed += 1;
            self.note(format_args!("{by} renewed lease {lease}"));
            self.see(&Seen::Renewed(Renewed { lease, ttl_ms, called }));
        }
        self.go_on(by, true);
    }

    pub(super) fn answer(&mut self, by: Asker, op: Op, answer: Answer) {
        match &answer {
            Answer::Write { reply: Ok(_), .. } => self.counts.acknowledged += 1,
            Answer::Write { reply: Err(error), .. } => self.refused_rights(by, *error),
            _ => {}
        }
        match by {
            Asker::Holder { at, life } => self.holder_answered(at, life, Some(&answer)),
            Asker::Tenant { session, call } => self.tenant_answered(session, call, Some(&answer)),
            _ => {}
        }
        self.see(&Seen::Answered(op, answer));
        self.go_on(by, true);
    }

    pub(super) fn rejected(&mut self, pending: Pending, error: Error) {
        self.note(format_args!("m{} fails the request of {}: {error}", pending.member + 1, pending.by));
        let surely = matches!(error, Error::RequestTooManyRequests | Error::ContextDeadlineExceeded | Error::NoSpace);
        match pending.asked {
            Asked::Write(write) if surely && write.attempts == 1 => {
                self.counts.refused += 1;
                self.see(&Seen::Refused(write.op));
                self.go_on(pending.by, false);
            }
            asked => self.unknown(Pending { asked, ..pending }),
        }
    }

    /// Records an unknown outcome, or schedules a retry with the idempotency key.
    pub(super) fn unknown(&mut self, pending: Pending) {
        self.counts.unknown += 1;
        match pending.asked {
            Asked::Write(write) if write.idempotency.is_empty() => self.see(&Seen::Lost(write.op)),
            Asked::Write(write) => match pending.by {
                Asker::Client(client) => self.clients[client].again = Some(write),
                _ => unreachable!("only clients repeat requests"),
            },
            Asked::Read { op, .. } | Asked::EarlyRead { op } | Asked::Members { op } => self.see(&Seen::Lost(op)),
            Asked::Lease { .. } | Asked::Who(_) => {}
        }
        self.go_on(pending.by, false);
    }

    /// Disconnects all clients of a crashed member.
    pub(super) fn cut_off(&mut self, member: usize) {
        let lost: Vec<_> = self.requests.extract_if(.., |_, request| request.pending.member == member).collect();
        lost.into_iter().for_each(|(_, request)| self.unknown(request.pending));
        self.watchers.iter_mut().filter(|watcher| watcher.member == Some(member)).for_each(Watcher::cut_off);
        self.cut_holders(member);
        self.slow = self.slow.take().filter(|slow| slow.member != member);
    }

    pub(super) fn go_on(&mut self, by: Asker, well: bool) {
        let client = match by {
            Asker::Client(client) => client,
            Asker::Operator(operator) => return self.operators.busy[operator] = false,
            Asker::Newcomer { place, life } => return self.ask_again(place, life),
            Asker::Holder { at, life } if !well => return self.holder_answered(at, life, None),
            Asker::Stream { at, life, stream, .. } if !well => return self.not_renewed(at, (life, stream)),
            Asker::Tenant { session, call } if !well => return self.tenant_answered(session, call, None),
            Asker::Holder { .. } | Asker::Stream { .. } | Asker::Tenant { .. } | Asker::Nobody => return,
        };
        self.clients[client].busy = false;
        if well {
            self.clients[client].owed = self.clients[client].owed.saturating_sub(1);
        } else {
            self.clients[client].member = self.any_machine();
        }
        let delay = self.think_us();
        self.schedule.after(delay, Task::Client(client));
    }

    fn serializable_read(&mut self, client: usize, member: usize) {
        let op = self.number();
        let range = KeyRange::parse(&commands::key(&mut self.rng), &commands::range_end(&mut self.rng));
        self.see(&Seen::Called(op, Call::Read { range: range.clone(), linearizable: false }));
        let running = self.machines[member].member.as_ref().expect("it serves");
        let view = running.state().published().load_full();
        self.counts.serializable_reads += 1;
        self.show(Asker::Client(client), member, op, &view, range);
    }

    /// Serves a read from `view` if its permissions allow the caller.
    pub(super) fn show(&mut self, by: Asker, member: usize, op: Op, view: &ReadView, range: KeyRange) {
        self.see(&Seen::Served(self.machines[member].id, view.applied));
        let caller = self.caller(by, member);
        if self.may_read(by, view, &range, caller.as_ref()) {
            let (revision, kvs) = found(view, range);
            self.shown(view, caller, &kvs);
            self.see(&Seen::Answered(op, Answer::Read { revision, kvs }));
        } else {
            self.see(&Seen::Refused(op));
        }
        self.go_on(by, true);
    }

    fn hash(&mut self, client: usize, member: usize) {
        let running = self.machines[member].member.as_ref().expect("it serves");
        let hashed = hashed(self.machines[member].id, running.state());
        self.counts.hashes += 1;
        self.see(&hashed);
        self.go_on(Asker::Client(client), true);
    }

    pub(super) fn past_read(&mut self) {
        let delay = self.rng.random_range(0..LOOK_US * 2);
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
        let found = mvcc::read_past(&published, &slow.view, slow.revision, |view| {
            collect(&view.view, view.position, range.clone(), slow.revision)
        });
        let compacted = published.load().position.compacted;
        match &found {
            Ok(_) => self.counts.past_reads += 1,
            Err(_) => self.counts.past_reads_refused += 1,
        }
        self.see(&Seen::Past(PastRead { range, revision: slow.revision, compacted, found }));
    }

    pub(super) fn watcher(&mut self, watcher: usize) {
        let delay = self.rng.random_range(0..LOOK_US * 2);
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
        let told = self.watchers[watcher].take(running.handle.watch_inbox());
        match self.rng.random_range(0..100) {
            0..5 => self.watchers[watcher].ask_progress(running.handle.watch_inbox()),
            5..7 if !self.healing => self.watchers[watcher].close(running.handle.watch_inbox()),
            _ => {}
        }
        for watch in told {
            match &watch {
                Watch::Told { events, .. } => {
                    let wish = &self.watchers[watcher].wish;
                    self.counts.watch_events += events.len() as u64;
                    self.counts.watch_filtered += u64::from(wish.no_put || wish.no_delete);
                }
                Watch::Progress { .. } => self.counts.watch_progress += 1,
                Watch::Compacted { .. } => self.counts.watchers_compacted += 1,
                _ => {}
            }
            self.see(&Seen::Watch(watcher, watch));
        }
        self.wake_thread(member, Thread::Watch);
    }

    fn open(&mut self, watcher: usize, member: usize) {
        if !self.healing && self.rng.random_ratio(1, 8) {
            let ahead = self.judge.truth().position().revision.0 + self.rng.random_range(2..10);
            self.watchers[watcher].skip_to(Revision(ahead));
        }
        let running = self.machines[member].member.as_ref().expect("it serves");
        let opened = self.watchers[watcher].open(member, running.handle.watch_inbox());
        if let Watch::Opened { start, .. } = &opened {
            self.counts.watch_resumed += u64::from(start.0 > 0);
            self.counts.watch_future += u64::from(*start > running.state().read_view().position.revision.next());
        }
        self.see(&Seen::Watch(watcher, opened));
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
        Kind::Txn(txn) => txn.success.iter().any(|op| matches!(op.request, Some(Request::RequestPut(_)))),
        _ => false,
    }
}

fn show(write: &Write) -> String {
    let again = if write.attempts > 1 { format!(" (attempt {})", write.attempts) } else { String::new() };
    let what = kind(&write.command);
    format!("op {} {what}{again}", write.op)
}

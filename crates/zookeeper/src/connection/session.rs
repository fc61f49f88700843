//! Executes the requests of an established session in order.
//!
//! The *registry* is this member's table of ZooKeeper connections and their watches. A request can start only with a
//! *permit* from the admission layer, which enforces the user's rate limit.
//!
//! A request is *started* as soon as there is space, and *answered* when it reaches the front of the queue. Take the
//! requests W1, R, W2. W2 is proposed without waiting for W1, so both can share a log sync. R must see W1 but not W2: the
//! registry keeps the tree as it was just before W2, and sets R's watch there. That state is R's *read point*.
//!
//! A client that *awaits login* must authenticate before it may resume its session. Until then it has a provisional
//! session, which allows nothing else and is never renewed.
//!
//! A *large read* leaves the queue before its reply is ready, because the reader pool builds the body.
//!
//! ```text
//! input ──take──► next_request ──start──► queue ──answer──► output
//!                                           └──► large_read ──┘
//! ```

use std::{
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    znode::{Attached, Code, SessionId, Zxid},
};

use super::{
    Operation, RETRY_MS,
    buffer::Buffer,
    liveness::{Awaited, Liveness},
    output::Output,
    queue::{Queue, Queued},
    reads::{Answer, watch_change},
    responder::{Call, NO_ZXID, Responder},
    writes::{Completed, Pipeline},
};
use crate::{
    Close, Record, Worker, audit,
    auth::Credentials,
    codec::{Connect, Opcode, PING_XID, Request},
    lock,
    metrics::Activity,
    watches::{ReadPoint, Registration},
};

/// Passes of [`Session::run`] before the other connections of the thread get a turn. Each starts at most one request.
const PASSES_PER_POLL: usize = 256;

/// The zxid in the reply to an unknown opcode.
const UNIMPLEMENTED_ZXID: Zxid = -1;

/// How a request is recorded in the audit log and the load report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// A read that has taken effect and waits for its body.
struct LargeRead {
    call: Call,
    request: Request,
    zxid: Zxid,
    body: Operation<Result<Bytes, Close>>,
}

/// One connection's side of a session. `registration` is the connection's entry in the registry.
///
/// The unanswered requests are, oldest first, `large_read`, those in `queue`, and `next_request`. A write keeps its
/// place in `queue` while `writes` proposes it. When the oldest write completes, `completed_write` and `read_point` are
/// set together. The reads before it are answered from `read_point`, and then the write's own reply clears both.
pub(super) struct Session {
    worker: Rc<Worker>,
    registration: Registration,
    credentials: Credentials,
    /// Renews the session with the leader, and decides whether the last renewal is recent enough to send a reply.
    liveness: Liveness,
    /// The handshake, until it is answered.
    handshake: Option<Connect>,
    large_read: Option<LargeRead>,
    queue: Queue,
    writes: Pipeline,
    completed_write: Option<Completed>,
    read_point: Option<ReadPoint>,
    next_request: Option<(Call, Request)>,
    /// When to ask again for the admission of `next_request`.
    throttled_until_ms: u64,
    /// Catches up with the leader while the first request is a `sync`.
    sync: Option<Operation<Result<(), Error>>>,
    /// The latest reply, and the traffic of the current poll. Each poll ends by moving that traffic to the shared
    /// statistics.
    activity: Activity,
    /// When the member stopped reading the socket, unless a full output is the cause. Pings cannot arrive meanwhile.
    paused_since_ms: Option<u64>,
    /// The time of the current poll.
    now_ms: u64,
    /// The last poll stopped only to let other connections run.
    has_yielded: bool,
}

impl Session {
    pub(super) fn new(
        worker: Rc<Worker>,
        registration: Registration,
        credentials: Credentials,
        handshake: Option<Connect>,
    ) -> Self {
        let attached = registration.client.session;
        let now_ms = registration.client.established_ms;
        let session = Self {
            worker,
            registration,
            credentials,
            liveness: Liveness::new(attached, now_ms),
            handshake,
            large_read: None,
            queue: Queue::default(),
            completed_write: None,
            read_point: None,
            writes: Pipeline::new(attached),
            next_request: None,
            throttled_until_ms: 0,
            sync: None,
            activity: Activity { last_reply_ms: now_ms, ..Activity::default() },
            paused_since_ms: None,
            now_ms,
            has_yielded: false,
        };
        if session.unverified().is_some() {
            session.registration.mark_unverified();
        } else if session.credentials.is_verified() {
            session.registration.mark_verified();
        }
        if session.handshake.is_some() {
            session.worker.counters.requests[Opcode::CreateSession as usize].add(1);
            session.record(Call::new(0, Opcode::CreateSession, 0, now_ms), Access::Write, Some(Ok(())), 0, Vec::new);
        }
        session
    }

    /// Returns whether every request taken from the input has been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.handshake.is_none() && self.next_request.is_none() && self.oldest_started().is_none()
    }

    fn oldest_started(&self) -> Option<Call> {
        self.large_read.as_ref().map(|read| read.call).or(self.queue.front().map(|(call, _)| *call))
    }

    /// Returns the credentials of a client that has logged in, and whose session must now be resumed.
    pub(super) fn finished_login(&mut self) -> Option<&mut Credentials> {
        (self.registration.client.awaits_login() && self.credentials.is_verified()).then_some(&mut self.credentials)
    }

    pub(super) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub(super) fn has_waiting_request(&self) -> bool {
        self.next_request.is_some()
    }

    /// Makes the writes in flight fail if they have to wait for a leader.
    pub(super) fn forbid_delays(&self) {
        self.writes.forbid_delays();
    }

    pub(super) fn request_bytes(&self) -> usize {
        let large = self.large_read.as_ref().map_or(0, |read| read.call.bytes);
        large
            + self.queue.read_bytes()
            + self.writes.bytes()
            + self.next_request.as_ref().map_or(0, |(call, _)| call.bytes)
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        if self.has_yielded {
            return Some(self.now_ms);
        }
        // A deadline in the past belongs to work that is waiting for something else.
        let deadlines = [
            self.liveness.deadline_ms(),
            self.writes.deadline_ms(),
            // A large read may be waiting for memory, and freed memory does not wake it.
            self.large_read.as_ref().map(|_| self.now_ms + RETRY_MS),
            Some(self.throttled_until_ms),
            self.ping_due_ms(),
            self.heartbeat_due_ms(),
        ];
        deadlines.into_iter().flatten().filter(|deadline_ms| *deadline_ms > self.now_ms).min()
    }

    /// Returns the session if its client's last requests have not renewed it yet.
    pub(super) fn owed_renewal(&self) -> Option<SessionId> {
        let client = &self.registration.client;
        (self.liveness.is_renewal_owed() && !client.awaits_login()).then_some(client.session.session)
    }

    /// Returns the session if its client needs verified credentials and has none.
    pub(super) fn unverified(&self) -> Option<Attached> {
        let is_unverified = !self.credentials.is_verified() && self.worker.requires_credentials();
        (is_unverified && !self.registration.client.awaits_login()).then_some(self.registration.client.session)
    }

    /// Makes all possible progress.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut Buffer,
        output: &mut Output,
        is_input_paused: bool,
        now_ms: u64,
    ) -> Result<(), Close> {
        self.now_ms = now_ms;
        self.has_yielded = false;
        // With a full output, the client causes the pause, and gets no heartbeats.
        let is_paused_by_member = is_input_paused && !output.is_full();
        self.paused_since_ms = if is_paused_by_member { self.paused_since_ms.or(Some(now_ms)) } else { None };

        let result = self.run(cx, input, output);
        lock(&self.registration.client.statistics).take_from(&mut self.activity);
        if result.is_err() {
            // The connection is closing. Give up the large read's place in the queue for memory, where it could
            // block other connections.
            self.large_read = None;
        }
        result
    }

    /// Takes, starts and answers requests until none can advance or the poll's budget is spent. A provisional session
    /// also stops once its client has logged in, so that the connection can resume the real session.
    fn run(&mut self, cx: &mut Context<'_>, input: &mut Buffer, output: &mut Output) -> Result<(), Close> {
        // A session that ends at its own request still gets the reply, and needs no renewal for it.
        if !self.writes.is_closing()
            && let Some(reason) = self.registration.client.poll_closed(cx)
        {
            return Err(reason);
        }
        if self.registration.client.awaits_login() {
            self.answer_handshake(output);
        }

        let mut budget = PASSES_PER_POLL;
        while self.finished_login().is_none() {
            self.take_request(input)?;
            if !self.writes.is_closing() && !self.registration.client.awaits_login() {
                let awaited = self.awaited(input, output);
                self.liveness.poll(cx, &self.worker, self.now_ms, awaited)?;
                // No reply may be sent until the session has been renewed.
                if !self.is_idle() && !self.liveness.may_reply(self.now_ms) {
                    return Ok(());
                }
            }
            self.answer_handshake(output);
            if budget == 0 {
                self.has_yielded = true;
                break;
            }

            // A `multiRead` can look up many nodes without filling the output, so it uses up the poll's budget.
            let is_multi = self.large_read.as_ref().is_some_and(|read| read.call.opcode == Opcode::MultiRead);
            let has_started = if output.is_full() { false } else { self.start_next(output)? };
            let has_answered = self.answer_oldest(cx, output)?;
            if !has_started && !has_answered {
                let has_answered_ping = self.answer_blocked_ping(input, output)?;
                if !has_answered_ping {
                    break;
                }
            }
            budget = if is_multi && has_answered { 0 } else { budget - 1 };
        }

        // The reply to a pending write or large read may have an earlier zxid than the queued events, and must then be
        // sent before them. So events are sent here only if no such reply is pending.
        if !self.queue.has_write() && self.large_read.is_none() {
            self.send_events(output)?;
        }
        Ok(())
    }

    fn awaited(&self, input: &Buffer, output: &Output) -> Awaited {
        if output.is_full() || (self.is_idle() && self.paused_since_ms.is_none()) {
            return Awaited::Nothing;
        }

        let is_ping_next = self.next_request.as_ref().is_some_and(|(call, _)| call.opcode == Opcode::Ping);
        let is_alone = self.handshake.is_none() && self.oldest_started().is_none() && input.bytes().is_empty();
        // Events are held back with the reply, because the client would take them as proof of its session too.
        if is_ping_next && is_alone && !self.registration.client.has_events() { Awaited::Ping } else { Awaited::Reply }
    }

    fn answer_handshake(&mut self, output: &mut Output) {
        if let Some(handshake) = self.handshake.take() {
            output.writer().connected(&handshake, Some(self.registration.client.session));
        }
    }

    /// Returns when to answer a ping out of order. `None` if no ping can be waiting: there is none in the queue, and no
    /// `next_request` holds up the input.
    fn ping_due_ms(&self) -> Option<u64> {
        let next = self.next_request.as_ref().map(|(call, _)| *call);
        if next.is_none() && !self.queue.has_ping() {
            return None;
        }
        let oldest = self.oldest_started().or(next)?;
        Some(oldest.received_ms + self.liveness.interval_ms())
    }

    /// Returns when to send a *heartbeat*: the reply to a ping that may be stuck in the socket while the member is not reading.
    /// Clients give up after two thirds of the timeout.
    fn heartbeat_due_ms(&self) -> Option<u64> {
        let timeout_ms = u64::from(self.registration.client.session.timeout_ms);
        let earliest_ms = self.paused_since_ms? + self.liveness.interval_ms();
        Some(earliest_ms.max(self.activity.last_reply_ms + timeout_ms / 2))
    }

    /// Answers a ping ahead of a request that is slow, or the client would give up its connection. Clients match such a
    /// reply by its xid, not by its position. Also sends heartbeats. Returns whether it sent a reply.
    fn answer_blocked_ping(&mut self, input: &mut Buffer, output: &mut Output) -> Result<bool, Close> {
        let is_past = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| self.now_ms >= due_ms);
        let needs_heartbeat = is_past(self.heartbeat_due_ms());
        let is_due = needs_heartbeat || is_past(self.ping_due_ms());
        if !is_due || output.is_full() || !self.liveness.may_reply(self.now_ms) || self.is_denied(Opcode::Ping) {
            return Ok(false);
        }

        // The ping is in the queue, next in line, or still in the input. A heartbeat needs none.
        let was_decoded =
            self.queue.remove_ping() || self.next_request.take_if(|(call, _)| call.opcode == Opcode::Ping).is_some();
        if !was_decoded {
            // A ping consists of an xid and its opcode.
            let opcode = Opcode::Ping.number().to_be_bytes();
            let was_in_input = input.remove_frame(|record| record.get(size_of::<i32>()..) == Some(&opcode[..]));
            if !was_in_input && !needs_heartbeat {
                return Ok(false);
            }
            self.activity.traffic.received += 1;
            self.liveness.record_activity();
        }

        // Repeat the highest zxid so far. The tree's could exceed that of an unanswered write, whose reply comes later.
        let zxid = self.activity.last_zxid;
        let ping = Call::new(PING_XID, Opcode::Ping, 0, self.now_ms);
        self.record(ping, Access::Read, Some(Ok(())), 0, Vec::new);
        self.responder(output).reply_empty(ping, zxid, Ok(())).map(|_| true)
    }

    fn send_events(&mut self, output: &mut Output) -> Result<(), Close> {
        let zxid = self.registration.tree().zxid();
        self.responder(output).send_events(zxid)
    }

    fn take_request(&mut self, input: &mut Buffer) -> Result<(), Close> {
        if self.next_request.is_some() {
            return Ok(());
        }
        self.next_request = input.take_frame(self.worker.options().max_request_bytes, |record| {
            let bytes = record.rest().len();
            let (xid, opcode, request) = Request::decode(record)?;
            Ok((Call::new(xid, opcode, bytes, self.now_ms), request))
        })?;
        if self.next_request.is_some() {
            self.activity.traffic.received += 1;
            self.liveness.record_activity();
        }
        Ok(())
    }

    /// Starts the next request, unless it has to wait. Returns whether it started.
    fn start_next(&mut self, output: &mut Output) -> Result<bool, Close> {
        let Some((mut call, request)) = self.next_request.take() else { return Ok(false) };
        let is_denied = self.is_denied(call.opcode);
        let is_first = self.oldest_started().is_none();
        let may_follow_others = match &request {
            _ if is_denied || self.writes.is_closing() => false,
            // These come only at the start or the end of a connection.
            _ if matches!(call.opcode, Opcode::CloseSession | Opcode::SetWatches | Opcode::SetWatches2) => false,
            Request::Write(_) => self.writes.accepts(&self.worker),
            Request::Read(_) => self.queue.accepts_read(),
            Request::Auth { .. } | Request::Sasl { .. } | Request::Invalid(_) => false,
        };

        // The request gets no permit while it has to wait for earlier ones, or while its user exceeds the rate limit.
        if (is_first || may_follow_others) && self.now_ms >= self.throttled_until_ms {
            call.permit = self.worker.admit(call.opcode, &self.credentials);
            if call.permit.is_none() {
                self.throttled_until_ms = self.now_ms + RETRY_MS;
            }
        }
        if call.permit.is_none() {
            self.next_request = Some((call, request));
            return Ok(false);
        }

        match request {
            Request::Write(write) if !is_denied => {
                self.request_read_point();
                self.queue.push_write(call);
                self.writes.push(call, write);
            }
            Request::Read(_) if may_follow_others => self.queue.push_read(call, request),
            // Any other request starts only when none is before it, so it can be answered at once.
            _ => self.answer(call, request, output)?,
        }
        Ok(true)
    }

    /// Makes the reads at the end of the queue take effect just before the next write.
    fn request_read_point(&self) {
        let mut reads = self.queue.last_reads().peekable();
        if reads.peek().is_some() {
            let changes = reads.filter_map(|request| match request {
                Request::Read(read) => watch_change(read, &self.credentials),
                _ => None,
            });
            self.registration.client.request_read_point(self.writes.next_sequence(), changes.collect());
        }
    }

    /// Advances the oldest started request, unless it has to wait. Returns whether it advanced.
    ///
    /// What the request waits for depends on its kind:
    ///
    /// - A large read waits for its body.
    /// - A write waits for its result.
    /// - A read with a write behind it waits for that write's result too, because the read point comes with it.
    /// - A `sync` with no write behind it waits until this member has caught up with the leader.
    ///
    /// Every read in the queue also waits for space in the output.
    fn answer_oldest(&mut self, cx: &mut Context<'_>, output: &mut Output) -> Result<bool, Close> {
        // The oldest write brings the state for the reads before it, so it is collected even if it is not first.
        if self.completed_write.is_none()
            && let Some(completed) = self.writes.poll(cx, &self.worker, self.credentials.identities(), self.now_ms)?
        {
            self.read_point = self.registration.client.take_read_point(completed.zxid);
            self.completed_write = Some(completed);
        }

        if let Some(read) = self.large_read.take() {
            return self.answer_large_read(cx, read, output);
        }

        let Some((call, queued)) = self.queue.front() else { return Ok(false) };
        let call = *call;
        let is_write = queued.is_write();
        let is_ready = if self.queue.has_write() {
            // A later write also does the work of a `sync`.
            self.sync = None;
            self.completed_write.is_some() && (is_write || !output.is_full())
        } else {
            !output.is_full() && (call.opcode != Opcode::Sync || self.poll_sync(cx)?.is_ready())
        };
        if !is_ready {
            return Ok(false);
        }

        match self.queue.pop().expect("the queue has a first request") {
            // The write after this read has been applied, but the read point is missing. Answering from the current
            // tree would show that write to the read, so close the connection instead.
            Queued::Read(_) if self.completed_write.is_some() && self.read_point.is_none() => {
                return Err(Close::EventsLost);
            }
            Queued::Read(read) => {
                // A fresh permit keeps the read's wait in the queue from being recorded as work.
                let permit = call.permit.map(|permit| self.worker.reissue(permit));
                self.answer(Call { permit, ..call }, read, output)?;
            }
            Queued::Write => {
                self.read_point = None;
                let completed = self.completed_write.take().expect("a write is ready once it has completed");
                self.finish_write(completed, output)?;
            }
        }
        Ok(true)
    }

    /// Answers `read` if its body is ready, and otherwise puts it back. Returns whether it was answered.
    fn answer_large_read(
        &mut self,
        cx: &mut Context<'_>,
        mut read: LargeRead,
        output: &mut Output,
    ) -> Result<bool, Close> {
        let Poll::Ready(body) = read.body.as_mut().poll(cx)? else {
            self.large_read = Some(read);
            return Ok(false);
        };
        // The time since a permit was issued is recorded as work. This read spent that time waiting, and the reader
        // pool has reported the real work, so it is recorded without its permit.
        let call = Call { permit: None, ..read.call };
        self.record(call, Access::Read, Some(Ok(())), body.len(), || audit::describe(call.opcode, &read.request));
        self.responder(output).reply_large(call, read.zxid, body)?;
        Ok(true)
    }

    /// Returns whether the request must fail for lack of credentials. Where those are required, an unverified client
    /// may only authenticate, and only for one session timeout, so that it cannot keep its session alive by trying.
    fn is_denied(&self, opcode: Opcode) -> bool {
        let client = &self.registration.client;
        let may_authenticate = self.now_ms < client.established_ms + u64::from(client.session.timeout_ms);
        let is_exempt =
            self.credentials.is_verified() || (may_authenticate && matches!(opcode, Opcode::Auth | Opcode::Sasl));
        !is_exempt && (client.awaits_login() || self.worker.requires_credentials())
    }

    fn poll_sync(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, Close> {
        let worker = Rc::clone(&self.worker);
        let sync =
            self.sync.get_or_insert_with(|| Box::pin(async move { worker.handle.linearizable().await.map(drop) }));
        let progress = sync.as_mut().poll(cx)?;
        if progress.is_ready() {
            self.sync = None;
        }
        Ok(progress)
    }

    /// Answers a request that does not go through the log. A large read is only put in `self.large_read`, to be
    /// answered and recorded later. That field is free, because only the oldest unanswered request gets here.
    fn answer(&mut self, call: Call, request: Request, output: &mut Output) -> Result<(), Close> {
        // Earlier events are filtered by the identities that the connection had when they happened.
        if matches!(call.opcode, Opcode::Auth | Opcode::Sasl) {
            self.send_events(output)?;
        }
        let is_denied = self.is_denied(call.opcode);
        let bytes_before = output.total_bytes();
        let frontend = &self.worker.frontend;
        let result = match &request {
            _ if is_denied => self.responder(output).reply_empty(call, NO_ZXID, Err(Code::AuthRequired))?,
            Request::Read(read) => {
                let mut point = self.read_point.take();
                let answer = self.responder(output).read(call, read, point.as_mut())?;
                self.read_point = point;
                match answer {
                    Answer::Sent(result) => result,
                    Answer::Large { zxid, body } => {
                        self.large_read = Some(LargeRead { call, request, zxid, body });
                        return Ok(());
                    }
                }
            }
            Request::Auth { scheme, credentials } => {
                let result = self.credentials.authenticate(frontend, scheme, credentials);
                self.responder(output).reply_empty(call, NO_ZXID, result)?
            }
            Request::Sasl { token } => {
                let result = self.credentials.continue_sasl(frontend, token);
                self.responder(output).reply_sasl(call, result)
            }
            Request::Invalid(code) => {
                let is_unimplemented = *code == Code::Unimplemented;
                let zxid = if is_unimplemented { UNIMPLEMENTED_ZXID } else { self.registration.tree().zxid() };
                self.responder(output).reply_empty(call, zxid, Err(*code))?
            }
            // `start_next` passes a write to this function only if the write was denied.
            Request::Write(_) => self.responder(output).reply_empty(call, NO_ZXID, Err(Code::AuthRequired))?,
        };
        if matches!(call.opcode, Opcode::Auth | Opcode::Sasl) && self.credentials.is_verified() {
            self.registration.mark_verified();
        }

        let access = if matches!(request, Request::Read(_)) { Access::Read } else { Access::Write };
        let reply_bytes = output.total_bytes() - bytes_before;
        self.record(call, access, Some(result), reply_bytes, || audit::describe(call.opcode, &request));
        match result {
            Err(Code::AuthRequired) => Err(Close::AuthRequired),
            Err(Code::AuthFailed) => Err(Close::AuthFailed),
            Err(Code::Unimplemented) => Err(Close::UnknownOpcode),
            _ => Ok(()),
        }
    }

    fn finish_write(&mut self, completed: Completed, output: &mut Output) -> Result<(), Close> {
        let Completed { call, write, zxid, results } = completed;
        let result = results.as_ref().map(|_| ()).map_err(|failed| failed.code);
        self.worker.counters.write_durations.observe(Duration::from_millis(self.now_ms - call.received_ms));
        // A multi reports its failure in the body.
        let header_result = if call.opcode == Opcode::Multi { Ok(()) } else { result };
        let bytes_before = output.total_bytes();
        let sent = self.responder(output).reply(call, zxid, header_result, |out, ()| {
            match (call.opcode, results.as_deref()) {
                (Opcode::Multi, _) => out.multi_results(&write.result_types, &results),
                (opcode, Ok([result])) => out.write_result(opcode, result),
                _ => out,
            }
        });

        let reply_bytes = output.total_bytes() - bytes_before;
        self.record(call, Access::Write, Some(result), reply_bytes, || audit::describe_writes(&write.ops));
        // Fail only now, so that the write is recorded even without a reply.
        let _code_in_reply = sent?;
        if call.opcode == Opcode::CloseSession { Err(Close::SessionEnded) } else { Ok(()) }
    }

    fn responder<'a>(&'a mut self, output: &'a mut Output) -> Responder<'a> {
        let Self { worker, registration, credentials, activity, now_ms, .. } = self;
        Responder { worker, registration, credentials, activity, output, now_ms: *now_ms }
    }

    /// Reports a request to the admission layer. `result` is `None` if the connection closed before it was known.
    fn record<'a>(
        &'a self,
        call: Call,
        access: Access,
        result: Option<Result<(), Code>>,
        reply_bytes: usize,
        operations: impl Fn() -> Vec<(&'static str, &'a str)>,
    ) {
        self.worker.record(&Record {
            from: self.registration.client.address,
            user: self.credentials.user(),
            opcode: call.opcode,
            permit: call.permit,
            operations: &operations,
            is_read: access == Access::Read,
            result,
            request_bytes: call.bytes,
            reply_bytes,
            elapsed_ms: self.now_ms - call.received_ms,
        });
    }
}

impl Drop for Session {
    /// Writes in flight may still take effect, so they are audited too.
    fn drop(&mut self) {
        let completed = self.completed_write.take().map(|completed| (completed.call, completed.write));
        for (call, write) in completed.iter().chain(self.writes.unanswered()) {
            self.record(*call, Access::Write, None, 0, || audit::describe_writes(&write.ops));
        }
    }
}

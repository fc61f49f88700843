//! Executes the requests of an established session in order.

use std::{
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use conclave_state::{
    error::Error,
    znode::{Attached, Code, SessionId},
};
use conclave_storage::mutants::{self, Mutant};

use super::{
    Operation,
    buffer::Buffer,
    liveness::Liveness,
    responder::{Call, NO_ZXID, Responder},
    writes::{Completed, Pipeline},
};
use crate::{
    Close, Record, Worker, audit,
    auth::Credentials,
    codec::{Connect, Opcode, PING_XID, Request},
    lock,
    metrics::Activity,
    watches::Registration,
};

/// Requests that a connection starts before it lets the other connections of its thread run.
const REQUESTS_PER_POLL: usize = 256;

pub(super) struct Session {
    worker: Rc<Worker>,
    registration: Registration,
    credentials: Credentials,
    liveness: Liveness,
    /// The handshake, until it is answered.
    handshake: Option<Connect>,
    writes: Pipeline,
    /// The request after those in `writes`.
    next: Option<(Call, Request)>,
    /// Catches up with the leader while `next` is a `sync`.
    sync: Option<Operation<Result<(), Error>>>,
    activity: Activity,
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
        handshake: Connect,
    ) -> Self {
        let (session, now_ms) = (registration.client.session, registration.client.established_ms);
        let session = Self {
            worker,
            registration,
            credentials,
            liveness: Liveness::new(session, now_ms),
            handshake: Some(handshake),
            writes: Pipeline::new(session),
            next: None,
            sync: None,
            activity: Activity::default(),
            now_ms,
            has_yielded: false,
        };
        if session.unverified().is_some() {
            session.registration.mark_unverified();
        }
        session.worker.counters.requests[Opcode::CreateSession as usize].add(1);
        session.audit(Opcode::CreateSession, false, Some(Ok(())), Vec::new);
        session
    }

    /// Returns whether every request taken from the input has been answered.
    pub(super) fn is_idle(&self) -> bool {
        self.handshake.is_none() && self.next.is_none() && self.writes.is_empty()
    }

    pub(super) fn has_waiting_request(&self) -> bool {
        self.next.is_some()
    }

    /// Makes the writes in flight fail if they have to wait for a leader.
    pub(super) fn forbid_delays(&self) {
        self.writes.forbid_delays();
    }

    pub(super) fn request_bytes(&self) -> usize {
        self.writes.bytes() + self.next.as_ref().map_or(0, |(call, _)| call.bytes)
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        if self.has_yielded {
            return Some(self.now_ms);
        }
        // A deadline in the past belongs to work that is waiting for something else.
        let deadlines = [self.liveness.deadline_ms(), self.writes.deadline_ms()];
        deadlines.into_iter().flatten().filter(|deadline_ms| *deadline_ms > self.now_ms).min()
    }

    /// Returns the session if its client's last requests have not renewed it yet.
    pub(super) fn owed_renewal(&self) -> Option<SessionId> {
        self.liveness.is_renewal_owed().then_some(self.registration.client.session.session)
    }

    /// Returns the session if its client needs verified credentials and has none.
    pub(super) fn unverified(&self) -> Option<Attached> {
        let is_unverified = !self.credentials.is_verified() && self.worker.requires_credentials();
        is_unverified.then_some(self.registration.client.session)
    }

    /// Makes all possible progress.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut Buffer,
        output: &mut Buffer,
        now_ms: u64,
    ) -> Result<(), Close> {
        (self.now_ms, self.has_yielded) = (now_ms, false);
        let result = self.run(cx, input, output);
        *lock(&self.registration.client.activity) = self.activity;
        result
    }

    fn run(&mut self, cx: &mut Context<'_>, input: &mut Buffer, output: &mut Buffer) -> Result<(), Close> {
        // A session that ends at its own request still gets the reply, and needs no renewal for it.
        if !self.writes.is_closing()
            && let Some(reason) = self.registration.client.poll_closed(cx)
        {
            return Err(reason);
        }
        let mut budget = REQUESTS_PER_POLL;
        loop {
            self.take_request(input)?;
            if !self.writes.is_closing() {
                let is_waiting = !self.is_idle() && !output.is_full();
                self.liveness.poll(cx, &self.worker, self.now_ms, is_waiting)?;
                if !self.is_idle() && !self.liveness.may_reply(self.now_ms) {
                    return Ok(());
                }
            }
            if let Some(handshake) = self.handshake.take() {
                output.writer().connected(&handshake, Some(self.registration.client.session));
            }
            while let Some(write) = self.writes.poll(cx, &self.worker, self.credentials.identities(), self.now_ms)? {
                self.finish_write(write, output)?;
            }
            let Some((call, _)) = self.next.as_ref().filter(|_| !output.is_full()) else { break };
            if budget == 0 {
                self.has_yielded = true;
                break;
            }
            // These can scan many nodes without filling the output.
            let is_scan =
                matches!(call.opcode, Opcode::GetAllChildrenNumber | Opcode::GetEphemerals | Opcode::MultiRead);
            budget = if is_scan { 0 } else { budget - 1 };
            if self.start_next(cx, output)?.is_pending() && !self.answer_blocked_ping(input, output)? {
                break;
            }
        }
        // A write in flight may turn out to precede the queued events.
        if self.writes.is_empty() {
            self.send_events(output)?;
        }
        Ok(())
    }

    /// Answers a ping ahead of a write or `sync` that is slow, or the client would give up its connection. Clients match
    /// such a reply by its xid, not by its position. Returns whether there was a ping to answer.
    fn answer_blocked_ping(&mut self, input: &mut Buffer, output: &mut Buffer) -> Result<bool, Close> {
        let oldest =
            self.writes.unanswered().map(|(call, _)| call).chain(self.next.iter().map(|(call, _)| call)).next();
        let is_slow = oldest.is_some_and(|call| self.now_ms >= call.received_ms + self.liveness.interval_ms());
        if !is_slow || !self.liveness.may_reply(self.now_ms) || self.is_denied(Opcode::Ping) {
            return Ok(false);
        }

        if self.next.take_if(|(call, _)| call.opcode == Opcode::Ping).is_none() {
            // A ping consists of an xid and its opcode.
            let opcode = Opcode::Ping.number().to_be_bytes();
            if !input.remove_frame(|record| record.get(size_of::<i32>()..) == Some(&opcode[..])) {
                return Ok(false);
            }
            self.activity.traffic.received += 1;
            self.liveness.record_activity();
        }

        // The tree's zxid could be later than that of the unanswered write.
        let zxid = self.activity.last_zxid;
        let ping = Call { xid: PING_XID, opcode: Opcode::Ping, bytes: 0, received_ms: self.now_ms };
        self.responder(output).reply_empty(ping, zxid, Ok(())).map(|_| true)
    }

    fn send_events(&mut self, output: &mut Buffer) -> Result<(), Close> {
        let zxid = self.registration.tree().zxid();
        self.responder(output).send_events(zxid)
    }

    fn take_request(&mut self, input: &mut Buffer) -> Result<(), Close> {
        if self.next.is_some() {
            return Ok(());
        }
        self.next = input.take_frame(self.worker.options().max_request_bytes, |record| {
            let bytes = record.rest().len();
            let (xid, opcode, request) = Request::decode(record)?;
            Ok((Call { xid, opcode, bytes, received_ms: self.now_ms }, request))
        })?;
        if self.next.is_some() {
            self.activity.traffic.received += 1;
            self.liveness.record_activity();
        }
        Ok(())
    }

    /// Starts the next request, unless it has to wait.
    fn start_next(&mut self, cx: &mut Context<'_>, output: &mut Buffer) -> Result<Poll<()>, Close> {
        let Some((call, request)) = self.next.take() else { return Ok(Poll::Pending) };
        let is_denied = self.is_denied(call.opcode);
        match request {
            Request::Write(write) if !is_denied && self.writes.accepts(&self.worker, call.opcode) => {
                self.writes.push(call, write);
            }
            Request::Read(_) if mutants::is(Mutant::ZkReadOvertakesWrite) => {
                self.answer(call, &request, is_denied, output)?
            }
            _ if !self.writes.is_empty() || (call.opcode == Opcode::Sync && self.poll_sync(cx)?.is_pending()) => {
                self.next = Some((call, request));
                return Ok(Poll::Pending);
            }
            _ => self.answer(call, &request, is_denied, output)?,
        }
        Ok(Poll::Ready(()))
    }

    /// An unverified client may only authenticate, and cannot keep its session alive by trying.
    fn is_denied(&self, opcode: Opcode) -> bool {
        let client = &self.registration.client;
        let may_authenticate = self.now_ms < client.established_ms + u64::from(client.session.timeout_ms);
        let is_exempt =
            self.credentials.is_verified() || (may_authenticate && matches!(opcode, Opcode::Auth | Opcode::Sasl));
        !is_exempt && self.worker.requires_credentials()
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

    /// Answers a request that does not go through the log.
    fn answer(&mut self, call: Call, request: &Request, is_denied: bool, output: &mut Buffer) -> Result<(), Close> {
        // Earlier events are filtered by the identities that the connection had when they happened.
        if matches!(call.opcode, Opcode::Auth | Opcode::Sasl) {
            self.send_events(output)?;
        }
        let frontend = &self.worker.frontend;
        let result = match request {
            _ if is_denied => self.responder(output).reply_empty(call, NO_ZXID, Err(Code::AuthRequired))?,
            Request::Read(read) => self.responder(output).read(call, read)?,
            Request::Auth { scheme, credentials } => {
                let result = self.credentials.authenticate(frontend, scheme, credentials);
                self.responder(output).reply_empty(call, NO_ZXID, result)?
            }
            Request::Sasl { token } => {
                let result = self.credentials.continue_sasl(&frontend.services.users, token);
                self.responder(output).reply_sasl(call, result)
            }
            Request::Invalid(code) => {
                let zxid = if *code == Code::Unimplemented { -1 } else { self.registration.tree().zxid() };
                self.responder(output).reply_empty(call, zxid, Err(*code))?
            }
            Request::Write(_) => unreachable!("an empty pipeline accepts every permitted write"),
        };
        if matches!(call.opcode, Opcode::Auth | Opcode::Sasl) && self.credentials.is_verified() {
            self.registration.mark_verified();
        }
        if call.opcode != Opcode::Ping || is_denied {
            let is_read = matches!(request, Request::Read(_));
            self.audit(call.opcode, is_read, Some(result), || audit::describe(call.opcode, request));
        }
        match result {
            Err(Code::AuthRequired) => Err(Close::AuthRequired),
            Err(Code::AuthFailed) => Err(Close::AuthFailed),
            Err(Code::Unimplemented) => Err(Close::UnknownOpcode),
            _ => Ok(()),
        }
    }

    fn finish_write(&mut self, completed: Completed, output: &mut Buffer) -> Result<(), Close> {
        let Completed { call, write, zxid, results } = completed;
        let result = results.as_ref().map(|_| ()).map_err(|failed| failed.code);
        self.audit(call.opcode, false, Some(result), || audit::describe_writes(&write.ops));
        self.worker.counters.write_durations.observe(Duration::from_millis(self.now_ms - call.received_ms));
        // A multi reports its failure in the body.
        let header = if call.opcode == Opcode::Multi { Ok(()) } else { result };
        let _code =
            self.responder(output).reply(call, zxid, header, |out, ()| match (call.opcode, results.as_deref()) {
                (Opcode::Multi, _) => out.multi_results(&write.result_types, &results),
                (opcode, Ok([result])) => out.write_result(opcode, result),
                _ => out,
            })?;
        if call.opcode == Opcode::CloseSession { Err(Close::SessionEnded) } else { Ok(()) }
    }

    fn responder<'a>(&'a mut self, output: &'a mut Buffer) -> Responder<'a> {
        let Self { worker, registration, credentials, activity, now_ms, .. } = self;
        Responder { worker, registration, credentials, activity, output, now_ms: *now_ms }
    }

    fn audit<'a>(
        &'a self,
        opcode: Opcode,
        is_read: bool,
        result: Option<Result<(), Code>>,
        operations: impl Fn() -> Vec<(&'static str, &'a str)>,
    ) {
        let from = self.registration.client.address;
        let user = self.credentials.user();
        self.worker.record(&Record {
            from,
            user,
            opcode,
            permit: None,
            operations: &operations,
            is_read,
            result,
            request_bytes: 0,
            reply_bytes: 0,
            elapsed_ms: 0,
        });
    }
}

impl Drop for Session {
    /// Writes in flight may still take effect, so they are audited too.
    fn drop(&mut self) {
        for (call, write) in self.writes.unanswered() {
            self.audit(call.opcode, false, None, || audit::describe_writes(&write.ops));
        }
    }
}

//! One client connection, from its first bytes to its end.
//!
//! After the `handshake`, a `session` takes one request at a time from the input. It passes writes to the pipeline in
//! `writes` and executes `reads` itself, as long as `liveness` allows. The `responder` writes the output.
//!
//! # Invariants
//!
//! - A connection reads no more while a request waits and its input is full, and starts no request while its output is full.
//! - One poll starts a bounded number of requests.

mod buffer;
mod eviction;
mod handshake;
mod liveness;
mod reads;
mod responder;
mod session;
mod writes;

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use conclave_state::znode::Attached;

use crate::{
    Close, Peer, Worker,
    auth::{
        Credentials,
        admission::{CertificateCheck, is_locked_out, must_wait_for_auth},
    },
    close::Category,
    codec::Connect,
    commands,
    watches::Client,
};
use buffer::Buffer;
use session::Session;

/// The pause before a rejected proposal or a failed renewal is tried again.
const RETRY_MS: u64 = 20;
const PASSWORD_BYTES: usize = 16;

/// A call to the member that is in progress.
type Operation<T> = Pin<Box<dyn Future<Output = T>>>;

enum Phase {
    /// Waits for a handshake or a four-letter word.
    New,
    Attaching {
        started_ms: u64,
        attach: Operation<Result<(Connect, Option<Attached>), Close>>,
    },
    Established(Box<Session>),
}

/// The protocol state of one connection.
///
/// The caller passes in received bytes, polls, and sends the output. It must poll again after [`Self::receive`], after
/// consuming output, at [`Self::deadline_ms`], and when the task is woken. Times come from one monotonic clock per member.
pub struct Connection {
    worker: Rc<Worker>,
    peer: Peer,
    certificate_check: CertificateCheck,
    random: [u8; 32],
    accepted_ms: u64,
    phase: Phase,
    input: Buffer,
    input_ended: bool,
    output: Buffer,
}

impl Connection {
    /// `random` supplies a new session's password and the SASL nonce, so it must be unpredictable.
    #[must_use]
    pub fn new(worker: Rc<Worker>, peer: Peer, random: [u8; 32], now_ms: u64) -> Self {
        let (input, output) = Default::default();
        Self {
            worker,
            peer,
            certificate_check: CertificateCheck::default(),
            random,
            accepted_ms: now_ms,
            phase: Phase::New,
            input,
            input_ended: false,
            output,
        }
    }

    /// Returns whether to read from the client. Not reading is how the protocol slows a client down.
    #[must_use]
    pub fn wants_input(&self) -> bool {
        // Without a backlog, the input is one incomplete frame whose length has been checked.
        let is_backlogged = match &self.phase {
            Phase::New => false,
            Phase::Attaching { .. } => true,
            Phase::Established(session) => session.has_waiting_request(),
        };
        !(self.input_ended || (is_backlogged && self.input.is_full()))
    }

    pub fn receive(&mut self, bytes: &[u8]) {
        self.input.writer().raw(bytes);
    }

    /// Records that the client will send no more. Its complete requests are still answered, unless they have to wait for
    /// a leader: a client that has exited looks the same.
    pub fn end_input(&mut self) {
        self.input_ended = true;
    }

    /// Returns the bytes to send.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        self.output.bytes()
    }

    /// Discards bytes that were sent. Returns whether that lets the connection make progress.
    pub fn consume_output(&mut self, count: usize) -> bool {
        let was_full = self.output.is_full();
        self.output.consume(count);
        was_full
    }

    /// Returns the bytes that have been received but not decoded.
    #[must_use]
    pub fn input_bytes(&self) -> usize {
        self.input.bytes().len()
    }

    /// Returns the size of all unanswered requests, complete or not.
    #[must_use]
    pub fn request_bytes(&self) -> usize {
        self.input_bytes() + self.session().map_or(0, Session::request_bytes)
    }

    /// Returns when to poll again even if nothing else happens.
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        self.session().map_or(Some(self.handshake_deadline_ms()), Session::deadline_ms)
    }

    /// Makes all possible progress. Once this is ready, the caller sends the remaining output and closes the connection.
    pub fn poll(&mut self, cx: &mut Context<'_>, now_ms: u64) -> Poll<Close> {
        self.advance(cx, now_ms).map_or_else(Poll::Ready, |()| Poll::Pending)
    }

    /// Counts and logs the end of the connection, and lets the session's timeout run from its last request.
    /// The session of a client that failed to authenticate may end at once.
    pub async fn finish(self, reason: Close, now_ms: u64) {
        let (worker, category, from) = (Rc::clone(&self.worker), reason.category(), self.peer.address);
        worker.counters.closed[category as usize].add(1);
        if category != Category::Normal && worker.frontend.metrics.may_warn(category, now_ms) {
            tracing::warn!(target: "conclave", %from, %reason, "closed a ZooKeeper connection");
        }
        let owed = self.session().and_then(Session::owed_renewal).filter(|_| reason == Close::Finished);
        let unverified = self.session().and_then(Session::unverified);
        drop(self);
        if let Some(session) = unverified {
            if category != Category::Unavailable && !matches!(reason, Close::SessionEnded | Close::SessionMoved) {
                eviction::release(&worker, session).await;
            }
        } else if let Some(session) = owed {
            // The previous renewal already covers every reply that the client has seen.
            let _ = worker.handle.zk_renew(session).await;
        }
    }

    fn session(&self) -> Option<&Session> {
        if let Phase::Established(session) = &self.phase { Some(session) } else { None }
    }

    fn handshake_deadline_ms(&self) -> u64 {
        self.accepted_ms + self.worker.options().handshake_timeout_ms
    }

    fn advance(&mut self, cx: &mut Context<'_>, now_ms: u64) -> Result<(), Close> {
        if matches!(self.phase, Phase::New) {
            self.start(now_ms)?;
        }
        if !matches!(self.phase, Phase::New) {
            self.check_admission()?;
        }
        if let Phase::Attaching { started_ms, attach } = &mut self.phase
            && let (started_ms, Poll::Ready((connect, session))) = (*started_ms, attach.as_mut().poll(cx)?)
        {
            self.establish(connect, session, started_ms)?;
        }
        let is_late = now_ms >= self.handshake_deadline_ms();
        let is_idle = match &mut self.phase {
            Phase::Established(session) => {
                session.poll(cx, &mut self.input, &mut self.output, now_ms)?;
                if self.input_ended {
                    session.forbid_delays();
                }
                session.is_idle()
            }
            // A late handshake would take the session from the client's next connection.
            Phase::Attaching { .. } if self.input_ended && self.worker.handle.status().leader.is_none() => {
                return Err(Close::Unavailable);
            }
            _ if is_late => return Err(Close::HandshakeTimeout),
            phase => matches!(phase, Phase::New),
        };
        if self.input_ended && is_idle { Err(Close::Finished) } else { Ok(()) }
    }

    fn check_admission(&mut self) -> Result<(), Close> {
        if !self.worker.is_serving() {
            return Err(Close::Unavailable);
        }
        if must_wait_for_auth(&self.worker, &self.peer) {
            return Err(Close::AuthIsOff);
        }
        if self.session().is_some() && self.certificate_check.rejects(&self.worker, &self.peer) {
            return Err(Close::CertificateRejected);
        }
        Ok(())
    }

    fn start(&mut self, now_ms: u64) -> Result<(), Close> {
        let word = self.input.bytes().first_chunk();
        if let Some(response) = word.and_then(|word| commands::run(word, &self.worker, &self.peer, now_ms)) {
            self.output.writer().raw(response.as_bytes());
            return Err(Close::Finished);
        }
        if let Some(mut connect) = self.input.take_frame(self.worker.options().max_request_bytes, Connect::decode)? {
            if connect.session == 0 {
                connect.password = self.random[..PASSWORD_BYTES].to_vec();
            } else if is_locked_out(&self.worker, &self.peer)
                && self.worker.frontend.registry.tree().has_session(connect.session, &connect.password)
            {
                // Resuming renews the session, so a client that keeps reconnecting would keep its ephemeral znodes.
                return Err(Close::CertificateRejected);
            }
            let attach = Box::pin(handshake::attach(Rc::clone(&self.worker), connect));
            self.phase = Phase::Attaching { started_ms: now_ms, attach };
        }
        Ok(())
    }

    fn establish(&mut self, connect: Connect, session: Option<Attached>, started_ms: u64) -> Result<(), Close> {
        let Some(session) = session else {
            self.output.writer().connected(&connect, None);
            return Err(Close::SessionEnded);
        };
        let registration =
            self.worker.frontend.registry.register(Client::new(session, self.peer.address, started_ms))?;

        // The handshake has brought this member up to date. Without its certificate, the client can still use a password.
        if self.certificate_check.rejects(&self.worker, &self.peer) {
            self.peer.subject = None;
        }
        let credentials = Credentials::new(&self.peer, &self.random[PASSWORD_BYTES..]);
        self.phase =
            Phase::Established(Box::new(Session::new(Rc::clone(&self.worker), registration, credentials, connect)));
        Ok(())
    }
}

//! One client connection, from its first bytes to its end.
//!
//! The submodules divide the work. `handshake` opens or resumes a session. `session` then takes one request at a time
//! from the input, and passes it to `writes` or `reads`. `liveness` decides when a reply is safe to send, and
//! `responder` writes the output. `buffer` and `output` hold the bytes, and `queue` the started requests. `query` and
//! `large` build the replies to reads. `eviction` ends sessions whose clients have not authenticated.
//!
//! # Deferred handshakes
//!
//! In ZooKeeper's protocol, a client logs in only after its handshake. Resuming a session renews it, so a client
//! without valid credentials could keep its session alive just by reconnecting. A member that requires credentials
//! therefore resumes a session only once without a login. A further handshake is *deferred*: the client gets its
//! response and a provisional `Session` in which it can only log in. After the login, the connection returns to
//! `Phase::Attaching` and really resumes the session.
//!
//! # Invariants
//!
//! - A connection reads no more while a request waits and its input is full, and starts no request while its output is full.
//! - A shortage of memory delays a large request or reply, and closes nothing.
//! - One poll starts a bounded number of requests.

mod buffer;
mod eviction;
mod handshake;
mod large;
mod liveness;
mod output;
mod query;
mod queue;
mod reads;
mod responder;
mod session;
mod writes;

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use conclave_state::{lease::Pace, memory::Charge, znode::Attached};

use crate::{
    Close, Peer, Worker,
    auth::{
        Credentials,
        admission::{CertificateCheck, is_certified, is_locked_out, must_wait_for_auth},
    },
    close::Category,
    codec::Connect,
    commands,
    watches::Client,
};
use buffer::{Buffer, FULL_BYTES};
use output::Output;
use session::Session;

/// The pause before a rejected proposal, a failed renewal or a request for memory is tried again.
const RETRY_MS: u64 = 20;
/// This many bytes of `Connection::random` become a new session's password. The rest is the SASL nonce.
const PASSWORD_BYTES: usize = 16;

/// A call to the member that is in progress.
type Operation<T> = Pin<Box<dyn Future<Output = T>>>;

enum Phase {
    /// Waits for a handshake or a *four-letter word*, an admin command such as `ruok`.
    New,
    /// Opens or resumes the session through the Raft log.
    Attaching {
        started_ms: u64,
        /// Set if the client has already logged in, and has its response to the handshake.
        credentials: Option<Box<Credentials>>,
        /// Yields the handshake and its session, which is `None` if it has ended or the password is wrong.
        attach: Operation<Result<(Connect, Option<Attached>), Close>>,
    },
    Established(Box<Session>),
}

/// The memory for an incomplete request that has filled the input. It is reserved whole, or many half-read requests
/// could wait for each other.
///
/// Freed memory does not wake `reserve`, so it is polled again at `retry_ms`. The future is kept between polls because
/// it holds the connection's place in the queue for memory.
enum FrameMemory {
    NotNeeded,
    Waiting { retry_ms: u64, reserve: Operation<Charge> },
    Reserved(Charge),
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
    frame_memory: FrameMemory,
    output: Output,
    /// The handshake of a client that must log in before its session is resumed.
    deferred_handshake: Option<Connect>,
}

impl Connection {
    /// `random` supplies a new session's password and the SASL nonce, so it must be unpredictable.
    #[must_use]
    pub fn new(worker: Rc<Worker>, peer: Peer, random: [u8; 32], now_ms: u64) -> Self {
        Self {
            worker,
            peer,
            certificate_check: CertificateCheck::default(),
            random,
            accepted_ms: now_ms,
            phase: Phase::New,
            input: Buffer::default(),
            input_ended: false,
            frame_memory: FrameMemory::NotNeeded,
            output: Output::default(),
            deferred_handshake: None,
        }
    }

    /// Returns whether to read from the client. Not reading is how the protocol slows a client down.
    #[must_use]
    pub fn wants_input(&self) -> bool {
        let limit = if let FrameMemory::Reserved(charge) = &self.frame_memory { charge.bytes() } else { FULL_BYTES };
        !self.input_ended && self.input.bytes().len() < limit
    }

    /// Returns whether the input waits for the member. If not, it is one incomplete frame whose length has been checked.
    fn is_input_blocked(&self) -> bool {
        match &self.phase {
            Phase::New => false,
            Phase::Attaching { .. } => true,
            Phase::Established(session) => session.has_waiting_request(),
        }
    }

    /// Returns whether the member has stopped reading, because a request waits for its turn or for memory.
    fn is_input_paused(&self) -> bool {
        match self.frame_memory {
            FrameMemory::NotNeeded => self.input.is_full() && self.is_input_blocked(),
            FrameMemory::Waiting { .. } => true,
            FrameMemory::Reserved(_) => false,
        }
    }

    pub fn receive(&mut self, bytes: &[u8]) {
        self.input.writer().raw(bytes);
    }

    /// Records that the client will send no more. Its complete requests are still answered, unless they have to wait for
    /// a leader. The client may have exited instead of closing only its sending side, and its writes must then not take
    /// effect much later.
    pub fn end_input(&mut self) {
        self.input_ended = true;
    }

    /// Returns the next bytes to send. More may follow once they are consumed.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        self.output.chunk()
    }

    /// Discards bytes that were sent. Returns whether the output was full, so that a poll may now make progress.
    pub fn consume_output(&mut self, count: usize) -> bool {
        let was_full = self.output.is_full();
        self.output.consume(count);
        was_full
    }

    /// Returns the memory that only the client can free, by reading replies or completing a request.
    #[must_use]
    pub fn backlog_bytes(&self) -> usize {
        let incomplete = match &self.frame_memory {
            FrameMemory::Reserved(charge) => charge.bytes(),
            FrameMemory::NotNeeded if !self.is_input_blocked() => self.input.bytes().len(),
            FrameMemory::NotNeeded | FrameMemory::Waiting { .. } => 0,
        };
        incomplete + self.output.total_bytes()
    }

    /// Returns the size of the unanswered requests that the caller must charge to the memory budget.
    #[must_use]
    pub fn request_bytes(&self) -> usize {
        let input = if matches!(self.frame_memory, FrameMemory::NotNeeded) { self.input.bytes().len() } else { 0 };
        input + self.session().map_or(0, Session::request_bytes)
    }

    /// Like [`Self::request_bytes`], for unsent replies and events.
    #[must_use]
    pub fn reply_bytes(&self) -> usize {
        self.output.buffered_bytes()
    }

    /// Returns when to poll again even if nothing else happens.
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        let handshake =
            (self.session().is_none() || self.deferred_handshake.is_some()).then(|| self.handshake_deadline_ms());
        let memory = if let FrameMemory::Waiting { retry_ms, .. } = self.frame_memory { Some(retry_ms) } else { None };
        [handshake, memory, self.session().and_then(Session::deadline_ms)].into_iter().flatten().min()
    }

    /// Makes all possible progress. Once this is ready, the caller sends the remaining output and closes the connection.
    pub fn poll(&mut self, cx: &mut Context<'_>, now_ms: u64) -> Poll<Close> {
        // Access may have been withdrawn while the connection advanced, and the new output may show later changes.
        let advanced = self.advance(cx, now_ms);
        let Err(reason) = self.check_credentials().and(advanced) else { return Poll::Pending };
        self.frame_memory = FrameMemory::NotNeeded;
        Poll::Ready(reason)
    }

    /// Counts and logs the end of the connection, and lets the session's timeout run from its last request.
    /// The session of a client that failed to authenticate may end at once.
    pub async fn finish(self, reason: Close, now_ms: u64) {
        let worker = Rc::clone(&self.worker);
        let category = reason.category();
        let from = self.peer.address;
        worker.counters.closed[category as usize].add(1);
        if category != Category::Normal && worker.frontend.metrics.may_warn(category, now_ms) {
            tracing::warn!(target: "conclave", %from, %reason, "closed a ZooKeeper connection");
        }

        let session_to_renew = self.session().and_then(Session::owed_renewal);
        // Set if the member requires credentials, and the client has presented no valid ones.
        let unverified = self.session().and_then(Session::unverified);
        drop(self);
        if let Some(session) = unverified {
            // An unavailable member is not the client's fault, and a session that has ended or moved is not this connection's.
            let has_lost_session = matches!(reason, Close::SessionEnded | Close::SessionMoved);
            if category != Category::Unavailable && !has_lost_session {
                // This ends the session if more than half of the allowed sessions are in use.
                eviction::release(&worker, session).await;
            }
        } else if let Some(session) = session_to_renew
            && reason == Close::Finished
        {
            // The client's last requests have not renewed the session yet. A failure to do so now is harmless, because
            // the previous renewal already covers every reply that the client has seen.
            let _ = worker.handle.zk_renew(session, Pace::Urgent).await;
        }
    }

    fn session(&self) -> Option<&Session> {
        if let Phase::Established(session) = &self.phase { Some(session) } else { None }
    }

    fn handshake_deadline_ms(&self) -> u64 {
        self.accepted_ms + self.worker.options().handshake_timeout_ms
    }

    /// Runs through as many phases as possible. An error is the reason to close the connection, which may be a normal one.
    fn advance(&mut self, cx: &mut Context<'_>, now_ms: u64) -> Result<(), Close> {
        if matches!(self.phase, Phase::New) {
            self.start(now_ms)?;
        }
        if !matches!(self.phase, Phase::New) {
            self.check_admission()?;
        }
        if let Phase::Attaching { started_ms, credentials, attach } = &mut self.phase
            && let Poll::Ready((connect, session)) = attach.as_mut().poll(cx)?
        {
            let started_ms = *started_ms;
            let credentials = credentials.take().map(|credentials| *credentials);
            self.establish(connect, session, credentials, started_ms)?;
        }

        let is_past_handshake_deadline = now_ms >= self.handshake_deadline_ms();
        let is_input_paused = self.is_input_paused();
        let is_idle = match &mut self.phase {
            Phase::Established(_) if is_past_handshake_deadline && self.deferred_handshake.is_some() => {
                return Err(Close::HandshakeTimeout);
            }
            Phase::Established(session) => {
                session.poll(cx, &mut self.input, &mut self.output, is_input_paused, now_ms)?;
                if self.input_ended {
                    // From now on, a write fails instead of waiting for a leader (see `end_input`).
                    session.forbid_delays();
                }
                session.is_idle()
            }
            // The client may have given up and connected elsewhere. If this handshake waited for a leader, it could
            // later take the session away from that newer connection.
            Phase::Attaching { .. } if self.input_ended && self.worker.handle.status().leader.is_none() => {
                return Err(Close::Unavailable);
            }
            _ if is_past_handshake_deadline => return Err(Close::HandshakeTimeout),
            Phase::New => true,
            Phase::Attaching { .. } => false,
        };

        if self.resume_after_login(now_ms) {
            return self.advance(cx, now_ms);
        }
        self.reserve_frame(cx, now_ms);
        if self.input_ended && is_idle { Err(Close::Finished) } else { Ok(()) }
    }

    /// Starts a deferred handshake if its client has logged in. Returns whether the phase went back to `Attaching`.
    fn resume_after_login(&mut self, now_ms: u64) -> bool {
        let Phase::Established(session) = &mut self.phase else { return false };
        let Some(verified) = session.finished_login() else { return false };
        let Some(connect) = self.deferred_handshake.take() else { return false };

        // The session is about to be dropped, so it gets a placeholder for its credentials.
        let unused = Credentials::new(self.worker.options(), &self.peer, &[]);
        let credentials = Some(Box::new(std::mem::replace(verified, unused)));
        let needs_login = false;
        let attach = Box::pin(handshake::attach(Rc::clone(&self.worker), connect, needs_login));
        self.phase = Phase::Attaching { started_ms: now_ms, credentials, attach };
        true
    }

    /// Reserves memory for a request that is larger than the input buffer, so that reading can continue.
    fn reserve_frame(&mut self, cx: &mut Context<'_>, now_ms: u64) {
        if !self.input.is_full() || self.is_input_blocked() {
            self.frame_memory = FrameMemory::NotNeeded;
            return;
        }

        let bytes = self.input.frame_bytes();
        let mut reserve = match std::mem::replace(&mut self.frame_memory, FrameMemory::NotNeeded) {
            FrameMemory::Reserved(charge) if charge.bytes() >= bytes => {
                self.frame_memory = FrameMemory::Reserved(charge);
                return;
            }
            FrameMemory::Waiting { reserve, .. } => reserve,
            FrameMemory::NotNeeded | FrameMemory::Reserved(_) => {
                let worker = Rc::clone(&self.worker);
                Box::pin(async move { worker.frontend.request_memory.reserve(bytes).await })
            }
        };
        self.frame_memory = match reserve.as_mut().poll(cx) {
            Poll::Ready(charge) => FrameMemory::Reserved(charge),
            Poll::Pending => FrameMemory::Waiting { retry_ms: now_ms + RETRY_MS, reserve },
        };
    }

    fn check_admission(&mut self) -> Result<(), Close> {
        if !self.worker.is_serving() {
            return Err(Close::Unavailable);
        }
        if must_wait_for_auth(&self.worker, &self.peer) {
            return Err(Close::AuthIsOff);
        }
        self.check_credentials()
    }

    /// Fails if the session's certificate or login is no longer valid, and then discards the unsent output.
    fn check_credentials(&mut self) -> Result<(), Close> {
        let Some(session) = self.session() else { return Ok(()) };
        let reason = if session.credentials().has_withdrawn_login(&self.worker.frontend) {
            Close::LoginWithdrawn
        } else if self.certificate_check.rejects(&self.worker, &self.peer) {
            Close::CertificateRejected
        } else {
            return Ok(());
        };
        self.output = Output::default();
        Err(reason)
    }

    /// Handles the first bytes: a four-letter word, or a handshake.
    fn start(&mut self, now_ms: u64) -> Result<(), Close> {
        let word = self.input.bytes().first_chunk();
        if let Some(response) = word.and_then(|word| commands::run(word, &self.worker, &self.peer, now_ms)) {
            self.output.writer().raw(response.as_bytes());
            return Err(Close::Finished);
        }
        if let Some(mut connect) = self.input.take_frame(self.worker.options().max_request_bytes, Connect::decode)? {
            if self.worker.is_catching_up() {
                return Err(Close::Unavailable);
            }
            if connect.session == 0 {
                // The client asks for a new session.
                connect.password = self.random[..PASSWORD_BYTES].to_vec();
            } else if is_locked_out(&self.worker, &self.peer)
                && self.worker.frontend.registry.tree().has_session(connect.session, &connect.password)
            {
                // The certificate is rejected, and no password login is configured. Close before resuming: that would
                // renew the session, so a client that keeps reconnecting would keep its ephemeral znodes.
                return Err(Close::CertificateRejected);
            }
            let needs_login = self.worker.requires_credentials() && !is_certified(&self.worker, &self.peer);
            let attach = Box::pin(handshake::attach(Rc::clone(&self.worker), connect, needs_login));
            self.phase = Phase::Attaching { started_ms: now_ms, credentials: None, attach };
        }
        Ok(())
    }

    /// Completes a handshake. `verified` is set if it was deferred, and has the credentials of the login.
    fn establish(
        &mut self,
        connect: Connect,
        session: Option<Attached>,
        verified: Option<Credentials>,
        started_ms: u64,
    ) -> Result<(), Close> {
        // A client that has logged in already has the response to its handshake.
        let unanswered = verified.is_none().then_some(connect);
        let Some(session) = session else {
            if let Some(connect) = &unanswered {
                self.output.writer().connected(connect, None);
            }
            return Err(Close::SessionEnded);
        };
        let registration =
            self.worker.frontend.registry.register(Client::new(session, self.peer.address, started_ms))?;

        // The handshake went through the log, so this member now has current users and roles to check the certificate
        // against. A rejected certificate is only ignored, because the client can still log in with a password.
        if verified.is_none() && self.certificate_check.rejects(&self.worker, &self.peer) {
            self.peer.subject = None;
        }
        let credentials = verified
            .unwrap_or_else(|| Credentials::new(self.worker.options(), &self.peer, &self.random[PASSWORD_BYTES..]));
        if registration.client.awaits_login() {
            self.deferred_handshake.clone_from(&unanswered);
        }
        self.phase =
            Phase::Established(Box::new(Session::new(Rc::clone(&self.worker), registration, credentials, unanswered)));
        Ok(())
    }
}

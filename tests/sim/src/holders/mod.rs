//! Simulated clients that contend for a lock, each with a session. They speak the session protocol to the server's own
//! handlers, over [`streams`] that stall, break and outlive their use.
//!
//! This file decides what a client sends, and [`responses`] handles what it receives. [`handovers`] adds the
//! administrators. The clients run only when clock rates match, because session guarantees tolerate only 0.1% drift.

mod handovers;
mod responses;
mod session;
mod streams;

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_state::mvcc::KeyRange;
use conclave_storage::types::Revision;
use conclave_wire::conclave::v1::{
    AcquireLock, Beat, Close, LockSessionRequest, Open, ReleaseLock, SessionStream, StartSession,
    lock_session_request::Request,
};
use rand::RngExt;

pub(super) use self::handovers::Handovers;
use self::{
    handovers::CALLERS,
    session::{Link, Lock, Phase, Session},
    streams::Stream,
};
use super::{
    api_runtime::{Frame, StreamId},
    observation::Observation,
    schedule::Task,
    world::World,
};

pub(super) const HOLDERS: usize = 3;

const LOCK_NAME: &[u8] = b"lock";
/// The protected key, where the holder writes its fencing token.
pub(super) const RESOURCE: &[u8] = b"resource";
/// A prefix unique to the protected key's values.
pub(super) const TOKEN: &str = "token ";
pub(super) const TTL_MS: i64 = 2_000;
/// From this TTL on, a session is renewed less often.
const LONG_TTL_MS: i64 = 20_000;
pub(super) const GRACE_MS: u64 = 300;
const HEARTBEAT_US: u64 = 100_000;
const START_US: u64 = 2_000_000;
/// Each stream draws from this range how long it may be silent.
const STREAM_TIMEOUT_MS: std::ops::Range<u64> = 300..1_000;
/// A request for the lock can be delayed for so long that its session has resumed without it, and swept its keys.
const MAX_REQUEST_STALL_US: u64 = 4_000_000;

/// Returns the key range of the wait queue.
pub(super) fn queue_range() -> KeyRange {
    KeyRange::parse(&[LOCK_NAME, b"/"].concat().into(), &[LOCK_NAME, b"0"].concat().into())
}

pub(super) type Streams = BTreeMap<StreamId, Stream>;

/// A lock client.
#[derive(Default)]
pub(super) struct Holder {
    session: Option<Session>,
    /// It has yet to acquire the lock after healing.
    must_acquire: bool,
}

impl Holder {
    pub(super) fn require_progress(&mut self) {
        self.must_acquire = true;
    }

    /// Returns the session ID and its safe-until time.
    pub(super) fn promise(&self) -> Option<(i64, u64)> {
        let session = self.session.as_ref()?;
        Some((session.id()?.0, session.heartbeat.safe_until_ms()))
    }

    /// Records the response to the write under the lock with this ID.
    pub(super) fn complete_write(&mut self, id: u64) {
        if let Some(lock) = self.session.as_mut().and_then(|session| session.lock.as_mut()) {
            lock.has_open_write &= lock.id != id;
        }
    }
}

impl World {
    pub(super) fn true_ms(&self) -> u64 {
        self.schedule.now_us() / 1_000
    }

    pub(super) fn start_holders(&mut self) {
        (0..self.holders.len()).for_each(|at| self.schedule.after(START_US, Task::Holder(at)));
        if !self.holders.is_empty() {
            self.schedule.after(START_US, Task::ApiTimers);
            if self.options.handovers {
                (0..CALLERS).for_each(|caller| self.schedule.after(START_US, Task::Handover(caller)));
            }
        }
    }

    /// Returns whether no session, stream or required acquisition is left.
    pub(super) fn holders_are_done(&self) -> bool {
        self.streams.is_empty() && self.holders.iter().all(|holder| holder.session.is_none() && !holder.must_acquire)
    }

    /// Returns a key in the queue that belongs to a client's session, but not to its current request.
    pub(super) fn unwanted_key(&self, at: usize) -> Option<Bytes> {
        let session = self.holders[at].session.as_ref()?;
        let committed = self.checker.committed();
        let queue = committed.read(&queue_range(), committed.position().revision);
        let mut own = queue.into_iter().filter(|kv| kv.lease == session.open.session);
        own.find(|kv| Some(Revision(kv.create_revision)) != session.token()).map(|kv| kv.key)
    }

    /// Runs a holder's next step.
    pub(super) fn holder(&mut self, at: usize) {
        let later = self.rng.random_range(HEARTBEAT_US / 2..=HEARTBEAT_US * 3 / 2);
        self.schedule.after(later, Task::Holder(at));

        let is_finishing = self.healing && !self.holders[at].must_acquire && self.tenants.are_done();
        let now_ms = self.true_ms();
        let Some(session) = &self.holders[at].session else {
            if !is_finishing {
                self.begin_session(at);
            }
            return;
        };
        if self.tenants.is_paused(session.open.session, now_ms) {
            return;
        }

        let mut happens = |one_in| !self.healing && self.rng.random_ratio(1, one_in);
        match session.phase(now_ms) {
            Phase::Lost => self.abandon(at),
            Phase::Failing => self.leave_stream(at),
            Phase::Detached => self.attach_session(at),
            Phase::Waiting => {}
            Phase::Running if happens(200) => self.abandon(at),
            Phase::Running if happens(60) => self.leave_stream(at),
            Phase::Running if happens(60) => {
                let stream = self.stream_of(at);
                self.stall_stream(stream, GRACE_MS * 2_000);
            }
            Phase::Running => {
                self.send_heartbeat(at);
                if is_finishing { self.finish_session(at) } else { self.contend(at) }
            }
        }
    }

    /// Each holder has terms of another kind.
    fn session_terms(&self, at: usize) -> Open {
        let usual = Open { ttl_ms: TTL_MS, grace_ms: GRACE_MS.cast_signed(), ..Open::default() };
        match at {
            // A long session that is abandoned blocks the lock and the recipes for long, so few seeds have one.
            0 if self.seed.is_multiple_of(7) && !self.options.recipes => Open { ttl_ms: LONG_TTL_MS, ..usual },
            // The grace period caps no promise, so each one shows the deadline of the last renewal.
            1 => Open { grace_ms: TTL_MS, ..usual },
            // As in `conclavectl`.
            2 => Open { ends_with_promise: true, ..usual },
            _ => usual,
        }
    }

    fn begin_session(&mut self, at: usize) {
        self.holders[at].session = Some(Session::new(self.session_terms(at), self.number()));
        self.attach_session(at);
    }

    /// Opens the session's next stream at a random member, and repeats the requests that are still open.
    fn attach_session(&mut self, at: usize) {
        let serving = self.serving();
        if serving.is_empty() {
            return;
        }
        let member = serving[self.rng.random_range(0..serving.len())];
        let stream = self.open_stream(at, member);
        self.trace(format_args!("holder {at} opens stream {stream} at m{}", member + 1));

        let (opened_ms, timeout_ms) = (self.true_ms(), self.rng.random_range(STREAM_TIMEOUT_MS));
        let session = self.session(at);
        session.open.stream += 1;
        session.heartbeat.open(opened_ms);
        let named = BTreeMap::new();
        session.link = Some(Link {
            stream,
            member,
            opened_ms,
            timeout_ms,
            is_answered: false,
            has_rejected: false,
            covered_until_ms: 0,
            named,
        });

        let resumed = u32::from(session.lock.is_some());
        let mut requests =
            vec![Request::Start(StartSession { open: Some(session.open), resumed, ..Default::default() })];
        requests.extend(session.lock.as_ref().map(acquire_request));
        let releases = session.releases.keys().map(|&id| ReleaseLock { id, writes_completed: false });
        requests.extend(releases.map(Request::Release));
        requests.into_iter().for_each(|request| self.send_session_request(stream, request));
    }

    /// Sends a heartbeat that also names the other holders' streams to the same member, unless one of theirs covers it.
    fn send_heartbeat(&mut self, at: usize) {
        let now_ms = self.true_ms();
        let link = self.session(at).link.as_ref().expect("the session runs");
        let (stream, member) = (link.stream, link.member);
        if now_ms < link.covered_until_ms {
            return;
        }

        let (mut others, mut named) = (Vec::new(), Vec::new());
        for other in self.holders.iter_mut().filter_map(|holder| holder.session.as_mut()) {
            if let Some(link) = other.link.as_ref().filter(|link| link.member == member && link.stream != stream)
                && other.phase(now_ms) == Phase::Running
                && !self.tenants.is_paused(other.open.session, now_ms)
            {
                others.push(SessionStream { session: other.open.session, stream: other.open.stream });
                named.push((link.stream, other.heartbeat.beat(now_ms)));
            }
        }

        let session = self.session(at);
        let number = session.heartbeat.beat(now_ms);
        session.link.as_mut().expect("the session runs").named.insert(number, named);
        let request = Some(Request::Beat(Beat { number }));
        self.send_frame(stream, Frame::Request(LockSessionRequest { request, others }));
    }

    /// Requests the lock, releases it, or sometimes stops waiting for it.
    fn contend(&mut self, at: usize) {
        let Some(held_until_ms) = self.session(at).lock.as_ref().map(|lock| lock.held_until_ms) else {
            return self.request_lock(at);
        };
        let is_over = match held_until_ms {
            Some(until_ms) => until_ms <= self.true_ms(),
            None => !self.healing && self.rng.random_ratio(1, 50),
        };
        if is_over {
            self.release_lock(at);
            // The member may then commit both requests in one entry.
            if self.rng.random() {
                self.request_lock(at);
            }
        }
    }

    fn request_lock(&mut self, at: usize) {
        let stream = self.stream_of(at);
        if !self.healing && self.rng.random_ratio(1, 8) {
            self.stall_stream(stream, MAX_REQUEST_STALL_US);
        }
        let lock = Lock { id: self.number(), last: None, held_until_ms: None, has_open_write: false };
        self.send_session_request(stream, acquire_request(&lock));
        self.session(at).lock = Some(lock);
    }

    fn release_lock(&mut self, at: usize) {
        let Some(Lock { id, last, has_open_write, .. }) = self.session(at).lock.take() else { return };
        // The checker must know the token of each key that the next waiter may pass.
        let writes_completed = !has_open_write && last.is_some();
        if let Some(last) = last {
            if writes_completed {
                self.observe(&Observation::Released(Revision(last.token)));
            }
            self.session(at).releases.insert(id, last);
        }

        self.trace(format_args!("holder {at} releases request {id}"));
        let stream = self.stream_of(at);
        self.send_session_request(stream, Request::Release(ReleaseLock { id, writes_completed }));
    }

    /// Ends the session once it has no key, and no old stream that could write one. Its end would hide a key that the
    /// member fails to delete.
    fn finish_session(&mut self, at: usize) {
        self.session(at).stopping_work = None;
        self.release_lock(at);
        if self.old_streams(at).next().is_some() || self.unwanted_key(at).is_some() {
            return;
        }
        // A tenant may still rely on the last promise, which closing would break.
        if self.options.recipes {
            return self.abandon(at);
        }
        self.session(at).is_closing = true;
        let stream = self.stream_of(at);
        self.send_session_request(stream, Request::Close(Close::default()));
    }

    /// Stops handling the responses of the current stream, for good.
    fn leave_stream(&mut self, at: usize) {
        if let Some(link) = self.session(at).link.take() {
            self.trace(format_args!("holder {at} gives up stream {}", link.stream));
            self.reset_stream(link.stream);
        }
    }

    /// Simulates a client that crashes or abandons its session.
    fn abandon(&mut self, at: usize) {
        self.leave_stream(at);
        self.holders[at].session = None;
    }

    pub(super) fn abandon_session(&mut self, session: i64) {
        if let Some(at) = self.holders.iter().position(|holder| holder.promise().is_some_and(|(id, _)| id == session)) {
            self.abandon(at);
        }
    }

    fn session(&mut self, at: usize) -> &mut Session {
        self.holders[at].session.as_mut().expect("the holder has a session")
    }

    fn stream_of(&mut self, at: usize) -> StreamId {
        self.session(at).stream().expect("the session has a stream")
    }

    /// Returns the holder that still handles the responses of a stream.
    fn holder_of(&self, stream: StreamId) -> Option<usize> {
        self.holders.iter().position(|holder| holder.session.as_ref().and_then(Session::stream) == Some(stream))
    }

    /// Returns the streams that a session has replaced, and that their members still serve.
    fn old_streams(&self, at: usize) -> impl Iterator<Item = &Stream> {
        let session = self.holders[at].session.as_ref().expect("the holder has a session");
        let earlier = self.streams.range(session.first_stream..session.stream().unwrap_or(StreamId::MAX));
        earlier.map(|(_, stream)| stream).filter(move |stream| stream.holder == at)
    }
}

fn acquire_request(lock: &Lock) -> Request {
    let name = Bytes::from_static(LOCK_NAME);
    Request::Acquire(AcquireLock {
        id: lock.id,
        name,
        last: lock.last.clone(),
        can_hand_over: true,
        ..Default::default()
    })
}

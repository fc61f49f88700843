//! The session streams of one runtime, and the work that they share.
//!
//! A heartbeat on one stream can name others of its connection, and then counts for them too. One task looks for the
//! revoked leases of all streams. A resting stream therefore runs only to renew its lease.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

use conclave_state::{lease, session::Hold};
use conclave_storage::types::LeaseId;
use conclave_wire::lock_stream::SessionStream;
use tokio::sync::Notify;

use crate::{Api, ConnectionState, pipeline::metadata::Metadata};

/// How often the leases are looked up in the local store, if that has changed.
const REVOCATION_CHECK: Duration = Duration::from_millis(500);
const CHECKS_BEFORE_YIELD: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Held,
    /// This member is ending the stream although the client is alive, so the grace period must not start.
    Detached,
    Ended,
}

/// The part of a stream's state that other tasks use.
pub(super) struct StreamState {
    name: SessionStream,
    connection: Option<ConnectionState>,
    user: Option<String>,
    started: Instant,
    /// Until when the leader keeps the session, and when to renew it, in milliseconds since `started`.
    pub(super) hold: Cell<Hold>,
    pub(super) phase: Cell<Phase>,
    /// The lease has appeared in the local store. Only then does its absence mean that it has ended, because a member
    /// that lags may not have applied the grant yet.
    has_seen_lease: Cell<bool>,
    pub(super) is_revoked: Cell<bool>,
    /// The stream has reported a lost lock since its last heartbeat. A promise on another stream could overtake that.
    pub(super) has_reported_loss: Cell<bool>,
    /// Wakes the stream when its lease was revoked, or another stream's heartbeat found its renewal due.
    pub(super) attention: Notify,
}

impl StreamState {
    pub(super) fn new(name: SessionStream, metadata: &Metadata, started: Instant, hold: Hold, phase: Phase) -> Self {
        Self {
            name,
            connection: metadata.connection_state.clone(),
            user: metadata.caller.as_ref().map(|caller| caller.user.clone()),
            started,
            hold: Cell::new(hold),
            phase: Cell::new(phase),
            has_seen_lease: Cell::new(false),
            is_revoked: Cell::new(false),
            has_reported_loss: Cell::new(false),
            attention: Notify::new(),
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).expect("a stream's age in milliseconds fits in u64")
    }

    pub(super) fn safe_ms(&self) -> i64 {
        if self.phase.get() == Phase::Held { self.hold.get().safe_ms(self.now_ms()).cast_signed() } else { 0 }
    }

    pub(super) fn is_renewal_due(&self) -> bool {
        self.now_ms() >= self.hold.get().renew_ms()
    }

    /// A heartbeat proves only its own connection, and a proxy's connection carries the streams of many users.
    fn may_speak_for(&self, other: &Self) -> bool {
        let connections = self.connection.as_ref().zip(other.connection.as_ref());
        self.user == other.user && connections.is_some_and(|(own, others)| own.is_same(others))
    }

    fn check_lease(&self, api: &Api) {
        if lease::get(&api.handle.read_view().view, LeaseId(self.name.session)).is_some() {
            self.has_seen_lease.set(true);
        } else if self.has_seen_lease.get() {
            self.is_revoked.set(true);
            self.attention.notify_one();
        }
    }
}

#[derive(Default)]
pub(crate) struct SessionStreams {
    /// A name has several streams only if a client has used a stream number twice.
    by_name: RefCell<HashMap<SessionStream, Vec<Rc<StreamState>>>>,
    is_checking: Cell<bool>,
}

impl SessionStreams {
    pub(super) fn insert(&self, api: &Rc<Api>, stream: &Rc<StreamState>) {
        stream.check_lease(api);
        self.by_name.borrow_mut().entry(stream.name).or_default().push(Rc::clone(stream));
        if !self.is_checking.replace(true) {
            tokio::task::spawn_local(check_leases(Rc::downgrade(api)));
        }
    }

    pub(super) fn remove(&self, stream: &Rc<StreamState>) {
        let mut by_name = self.by_name.borrow_mut();
        let Some(namesakes) = by_name.get_mut(&stream.name) else { return };
        namesakes.retain(|other| !Rc::ptr_eq(other, stream));
        if namesakes.is_empty() {
            by_name.remove(&stream.name);
        }
    }

    /// Counts a heartbeat of `sender` for the stream `name`. Returns that stream's `safe_ms`, or 0 if it does not count.
    pub(super) fn share_heartbeat(&self, sender: &StreamState, name: SessionStream) -> i64 {
        let by_name = self.by_name.borrow();
        let Some([stream]) = by_name.get(&name).map(Vec::as_slice) else { return 0 };
        if !sender.may_speak_for(stream) || stream.is_revoked.get() || stream.has_reported_loss.get() {
            return 0;
        }

        if stream.is_renewal_due() {
            stream.attention.notify_one();
        }
        stream.safe_ms()
    }
}

/// Ends the streams whose leases were revoked, for as long as the runtime has streams.
async fn check_leases(api: Weak<Api>) {
    let mut checked_index = None;
    loop {
        tokio::time::sleep(REVOCATION_CHECK).await;
        let Some(api) = api.upgrade() else { return };
        let SessionStreams { by_name, is_checking } = &api.session_streams;
        if by_name.borrow().is_empty() {
            is_checking.set(false);
            return;
        }

        let applied = api.handle.read_view().applied;
        if checked_index.replace(applied) == Some(applied) {
            continue;
        }
        let streams: Vec<_> = by_name.borrow().values().flatten().cloned().collect();
        for slice in streams.chunks(CHECKS_BEFORE_YIELD) {
            slice.iter().for_each(|stream| stream.check_lease(&api));
            tokio::task::yield_now().await;
        }
    }
}

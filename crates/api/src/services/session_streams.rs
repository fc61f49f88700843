//! The session streams of one runtime, and the work that they share.
//!
//! A heartbeat on one stream can name others of its connection, and then counts for them too. One task follows the
//! revocations for all streams. A resting stream therefore runs only for its own heartbeats.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::pending,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use conclave_node::runtime::revocations::{Revocations, Revoked};
use conclave_state::{
    error::Error,
    lease,
    session::{Hold, Promises},
};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::v1::SessionStream;
use tokio::{sync::Notify, task::AbortHandle, time::Instant};

use super::{last_heartbeat::LastHeartbeat, session_renewal::renew_if_due};
use crate::{Api, pipeline::metadata::Metadata};

const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(500);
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
    pub(super) name: SessionStream,
    /// Remembers the caller, because the stream may outlive its token.
    pub(super) metadata: Metadata,
    started: Instant,
    /// Until when the leader keeps the session, and when to renew it, in milliseconds since `started`.
    pub(super) hold: Cell<Hold>,
    pub(super) phase: Cell<Phase>,
    /// A lease that is missing from the local store has ended only if this member has applied its grant.
    is_grant_applied: Cell<bool>,
    pub(super) is_revoked: Cell<bool>,
    pub(super) promises: RefCell<Promises>,
    pub(super) last_heartbeat: Arc<LastHeartbeat>,
    /// The task of the renewal in progress.
    pub(super) renewal: RefCell<Option<AbortHandle>>,
    /// The error of a renewal, with which the stream must end.
    pub(super) failure: Cell<Option<Error>>,
    /// The final events of locks, and the errors, that the stream has yet to take.
    pub(super) unread_events: Rc<Cell<usize>>,
    /// Wakes the stream when its lease was revoked, or a renewal has failed or is left to it.
    pub(super) attention: Notify,
}

impl StreamState {
    pub(super) fn new(
        name: SessionStream,
        metadata: Metadata,
        started: Instant,
        hold: Hold,
        phase: Phase,
        ends_with_promise: bool,
    ) -> Self {
        Self {
            name,
            metadata,
            started,
            hold: Cell::new(hold),
            phase: Cell::new(phase),
            is_grant_applied: Cell::new(false),
            is_revoked: Cell::new(false),
            promises: RefCell::new(Promises::new(hold.terms(), ends_with_promise, elapsed_ms(started))),
            last_heartbeat: Arc::new(LastHeartbeat::new(hold.terms())),
            renewal: RefCell::default(),
            failure: Cell::new(None),
            unread_events: Rc::default(),
            attention: Notify::new(),
        }
    }

    pub(super) fn lease_ttl(&self) -> Duration {
        Duration::from_millis(self.hold.get().terms().lease_ttl_ms().unsigned_abs())
    }

    pub(super) fn now_ms(&self) -> u64 {
        elapsed_ms(self.started)
    }

    /// Completes when the last promise has run out, if the session ends with it. It is safe to cancel.
    pub(super) async fn promise_runs_out(&self) {
        // Other streams' heartbeats move the deadline without waking this task.
        loop {
            let Some(deadline_ms) = self.promises.borrow().deadline_ms() else { return pending().await };
            let left_ms = deadline_ms.saturating_sub(self.now_ms());
            if left_ms == 0 {
                return;
            }
            // The timer is boxed, so that other sessions keep no memory for it.
            Box::pin(tokio::time::sleep(Duration::from_millis(left_ms))).await;
        }
    }

    pub(super) fn safe_ms(&self) -> i64 {
        if self.phase.get() == Phase::Held { self.hold.get().safe_ms(self.now_ms()).cast_signed() } else { 0 }
    }

    /// A heartbeat proves only its own connection, and a proxy's connection carries the streams of many users.
    fn may_speak_for(&self, other: &Self) -> bool {
        let connections = self.metadata.connection_state.as_ref().zip(other.metadata.connection_state.as_ref());
        self.user() == other.user() && connections.is_some_and(|(own, others)| own.is_same(others))
    }

    fn user(&self) -> Option<&str> {
        self.metadata.caller.as_ref().map(|caller| caller.user.as_str())
    }

    fn check_lease(&self, api: &Api) {
        if lease::get(&api.handle.read_view().view, LeaseId(self.name.session)).is_some() {
            self.is_grant_applied.set(true);
        } else if self.is_grant_applied.get() {
            self.record_revocation();
        }
    }

    pub(super) fn record_revocation(&self) {
        self.is_revoked.set(true);
        self.attention.notify_one();
    }
}

fn elapsed_ms(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_millis()).expect("a stream's age in milliseconds fits in u64")
}

type OrderedName = (i64, u64);

fn ordered(name: SessionStream) -> OrderedName {
    (name.session, name.stream)
}

#[derive(Default)]
pub(crate) struct SessionStreams {
    /// By session and stream number. A name has several streams only if a client has used a number twice.
    by_name: RefCell<BTreeMap<OrderedName, Vec<Rc<StreamState>>>>,
    is_subscribed: Cell<bool>,
}

impl SessionStreams {
    pub(super) fn insert(&self, api: &Rc<Api>, stream: &Rc<StreamState>) {
        self.by_name.borrow_mut().entry(ordered(stream.name)).or_default().push(Rc::clone(stream));
        // Subscribe before the first check, so that no revocation falls between the two.
        if !self.is_subscribed.replace(true) {
            tokio::task::spawn_local(follow_revocations(Rc::downgrade(api), api.handle.revocations()));
        }

        stream.check_lease(api);
        if !stream.is_grant_applied.get() && stream.phase.get() == Phase::Held {
            tokio::task::spawn_local(check_after_catching_up(Rc::clone(api), Rc::downgrade(stream)));
        }
    }

    fn affected_by(&self, revoked: &Revoked) -> Vec<Rc<StreamState>> {
        let by_name = self.by_name.borrow();
        let Revoked::Leases(leases) = revoked else { return by_name.values().flatten().cloned().collect() };
        let entries = leases.iter().flat_map(|id| by_name.range((id.0, 0)..=(id.0, u64::MAX)));
        entries.flat_map(|(_, namesakes)| namesakes).cloned().collect()
    }

    pub(super) fn remove(&self, stream: &Rc<StreamState>) {
        let mut by_name = self.by_name.borrow_mut();
        let Some(namesakes) = by_name.get_mut(&ordered(stream.name)) else { return };
        namesakes.retain(|other| !Rc::ptr_eq(other, stream));
        if namesakes.is_empty() {
            by_name.remove(&ordered(stream.name));
        }
    }

    /// Counts a heartbeat of `sender` for the stream `name`. Returns that stream's `safe_ms`, or 0 if it does not count.
    pub(super) fn share_heartbeat(&self, api: &Rc<Api>, sender: &StreamState, name: SessionStream) -> i64 {
        let by_name = self.by_name.borrow();
        let Some([stream]) = by_name.get(&ordered(name)).map(Vec::as_slice) else { return 0 };
        if !sender.may_speak_for(stream) || stream.is_revoked.get() {
            return 0;
        }
        stream.last_heartbeat.record();
        if !stream.promises.borrow_mut().record_shared_heartbeat(stream.now_ms()) {
            return 0;
        }

        // A client that does not read a stream could miss the loss of a lock. That stream cannot run, and so must not
        // be renewed from here.
        if stream.unread_events.get() == 0 && stream.failure.get().is_none() {
            renew_if_due(api, stream);
        } else {
            stream.attention.notify_one();
        }
        stream.safe_ms()
    }
}

/// Checks the lease of a session that has resumed here before this member applied its grant.
async fn check_after_catching_up(api: Rc<Api>, stream: Weak<StreamState>) {
    while stream.strong_count() > 0 && api.handle.linearizable().await.is_err() {
        tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
    }
    if let Some(stream) = stream.upgrade() {
        stream.is_grant_applied.set(true);
        stream.check_lease(&api);
    }
}

/// Ends the streams whose leases were revoked.
async fn follow_revocations(api: Weak<Api>, mut revocations: Revocations) {
    while let Some(revoked) = revocations.gather().await {
        let Some(api) = api.upgrade() else { return };
        // The store decides, because a revocation may concern an earlier lease with the same ID.
        let streams = api.session_streams.affected_by(&revoked);
        for slice in streams.chunks(CHECKS_BEFORE_YIELD) {
            slice.iter().for_each(|stream| stream.check_lease(&api));
            tokio::task::yield_now().await;
        }
    }
}

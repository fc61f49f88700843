//! The state that the tasks of one stream share, and their writes.
//!
//! A lock's key is `NAME/SESSION/PLACE`, where the *place* is a number that tells a session's keys apart. A session's streams
//! are numbered from 1. Each later one *resumes* the session, and its *sweep* deletes the keys that the client no longer wants.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    sync::Arc,
};

use bytes::Bytes;
use conclave_state::{error::Error, state::Request};
use conclave_storage::types::LeaseId;
use conclave_wire::{
    conclave::{
        admin::v1::LockClient,
        raft::v1::command,
        v1::{LockEvent, ReleaseRequest, StartSession},
    },
    etcdserverpb::DeleteRangeRequest,
};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};

use super::leave_requests::LeaveRequests;
use crate::{
    Api,
    inspect::lock_clients,
    pipeline::{metadata::Metadata, note},
    services::{last_heartbeat::LastHeartbeat, session::HeldSession},
    wait_queue::{
        errors::{RETRY_DELAY, has_unknown_outcome},
        waiter_key,
    },
};

/// A place is `stream number << PLACE_BITS | counter`, so two streams of a session never choose the same place.
pub(super) const PLACE_BITS: u32 = 32;
/// The number of a resumed stream's first sweep in [`Context::pending_releases`]. That sweep releases the keys of
/// earlier streams, so a task that waits for earlier releases must wait for it too.
pub(super) const FIRST_SWEEP: u64 = 0;
/// Limits a stream's concurrent creations of keys, and its deletions, so that a burst of them does not delay heartbeats.
const MAX_CONCURRENT_WRITES: usize = 64;

/// A release that the stream's next acquisition of the same lock may commit in its own log entry.
pub(super) struct OfferedRelease {
    pub(super) request: ReleaseRequest,
    pub(super) committed: oneshot::Sender<()>,
}

pub(super) struct Context {
    pub(super) api: Rc<Api>,
    pub(super) metadata: Metadata,
    pub(super) session: LeaseId,
    pub(super) stream: u64,
    /// The client's namespace, which precedes each of its lock names.
    pub(super) key_prefix: Bytes,
    /// Describes the client process to administrators who inspect locks.
    pub(super) client: Arc<LockClient>,
    pub(super) leave_requests: Arc<LeaveRequests>,
    pub(super) last_heartbeat: Arc<LastHeartbeat>,
    /// The keys of the running acquisitions, which the sweep spares.
    pub(super) keys_in_use: RefCell<BTreeSet<Bytes>>,
    /// The releases that have not committed, numbered in order of arrival. A number is added when the client's request
    /// arrives, and removed with its acquisition's final event. A try-lock first waits for all earlier releases.
    pub(super) pending_releases: watch::Sender<BTreeSet<u64>>,
    pub(super) offered_release: RefCell<Option<OfferedRelease>>,
    /// Notified if the session may have an unwanted key, or a delayed write of this stream could still create one.
    pub(super) sweep_needed: Notify,
    pub(super) has_session_ended: Cell<bool>,
    /// Carries the events *waiting* and *held* to the client, so it holds at most two events for each acquisition.
    /// They are boxed because even an empty channel allocates room for 32.
    pub(super) progress: mpsc::UnboundedSender<Box<LockEvent>>,
    /// This semaphore and the next enforce [`MAX_CONCURRENT_WRITES`].
    pub(super) creations: Semaphore,
    deletions: Semaphore,
    places_taken: Cell<u32>,
    /// Places are reused, because each distinct deleted key slows down reads of its queue.
    free_places: RefCell<Vec<u64>>,
}

impl Context {
    pub(super) fn new(
        api: &Rc<Api>,
        session: &HeldSession,
        start: &StartSession,
        progress: mpsc::UnboundedSender<Box<LockEvent>>,
    ) -> Self {
        let is_resumed = session.stream > 1;
        Self {
            api: Rc::clone(api),
            // The stream deletes only its own client's keys.
            metadata: Metadata { ending: Some(note::ending_for(None)), ..session.metadata().clone() },
            session: session.id,
            stream: session.stream,
            key_prefix: Bytes::copy_from_slice(&start.key_prefix),
            client: Arc::new(lock_clients::describe(session, &start.process.clone().unwrap_or_default())),
            leave_requests: Arc::default(),
            last_heartbeat: session.last_heartbeat(),
            keys_in_use: RefCell::default(),
            pending_releases: watch::Sender::new(BTreeSet::from_iter(is_resumed.then_some(FIRST_SWEEP))),
            offered_release: RefCell::default(),
            sweep_needed: Notify::new(),
            has_session_ended: Cell::new(false),
            progress,
            creations: Semaphore::new(MAX_CONCURRENT_WRITES),
            deletions: Semaphore::new(MAX_CONCURRENT_WRITES),
            places_taken: Cell::new(0),
            free_places: RefCell::default(),
        }
    }

    pub(super) fn with_prefix(&self, name: &[u8]) -> Bytes {
        [&self.key_prefix[..], name].concat().into()
    }

    /// Fails if the stream has no place left. The client then resumes on a new one.
    pub(super) fn take_place(&self) -> Result<u64, Error> {
        if let Some(place) = self.free_places.borrow_mut().pop() {
            return Ok(place);
        }
        let counter = self.places_taken.get().checked_add(1).ok_or(Error::RequestTooManyRequests)?;
        self.places_taken.set(counter);
        Ok(self.stream << PLACE_BITS | u64::from(counter))
    }

    pub(super) fn free_place(&self, place: u64) {
        self.free_places.borrow_mut().push(place);
    }

    pub(super) fn finish_release(&self, number: u64) {
        self.pending_releases.send_if_modified(|pending| pending.remove(&number));
    }

    /// Waits until all releases up to number `last` have committed.
    pub(super) async fn wait_for_releases_through(&self, last: u64) {
        let mut pending = self.pending_releases.subscribe();
        // `self` owns the sender, so this cannot fail.
        let _ = pending.wait_for(|pending| pending.first().is_none_or(|first| *first > last)).await;
    }

    /// Deletes a key, and keeps retrying for as long as the cluster is unavailable.
    /// Returns `false` only if something else has certainly deleted the key.
    pub(super) async fn delete(&self, release: &ReleaseRequest) -> Result<bool, Error> {
        let mut had_unknown_outcome = false;
        loop {
            match retry_write(&mut had_unknown_outcome, async || self.try_delete(release).await).await {
                // A rate quota or a corruption alarm may end soon. Giving up would leave the key to block the lock.
                Err(Error::PrefixBusy | Error::Corrupt) => tokio::time::sleep(RETRY_DELAY).await,
                // If the key is gone after an attempt with an unknown outcome, that attempt may have deleted it.
                deleted => return Ok(deleted? || had_unknown_outcome),
            }
        }
    }

    async fn try_delete(&self, release: &ReleaseRequest) -> Result<bool, Error> {
        let _turn = self.deletions.acquire().await;
        match waiter_key::release(&self.api, &self.metadata, release).await {
            // A release compares the key's create revision, which needs read permission. A user that has kept only
            // write permission can still renew the session, so the key would block the lock indefinitely. Delete it
            // without the comparison. That cannot hit a newer key of the same name, because entering a queue needs read
            // permission too.
            Err(Error::PermissionDenied) => {
                let delete = DeleteRangeRequest { key: release.key.clone(), ..Default::default() };
                let caller = self.api.permit(&self.metadata, &Request::DeleteRange(&delete)).await?;
                self.api
                    .propose_write(&self.metadata, caller, command::Kind::DeleteRange(delete), Bytes::new())
                    .await?;
                Ok(true)
            }
            reply => Ok(reply?.succeeded),
        }
    }
}

/// Repeats a write until it succeeds or fails for good.
/// Sets `had_unknown_outcome` if a failed attempt may have been applied.
pub(super) async fn retry_write<T>(
    had_unknown_outcome: &mut bool,
    mut write: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        match write().await {
            Err(error) if has_unknown_outcome(error) => *had_unknown_outcome = true,
            Err(Error::RequestTooManyRequests | Error::AuthOldRevision) => {}
            outcome => return outcome,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

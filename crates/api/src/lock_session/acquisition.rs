//! One attempt to acquire a lock, from entering the lock's queue until its key is gone.
//!
//! A client sends all lock requests of a session on one gRPC *stream*. If that breaks, the client opens another and
//! lists its acquisitions, each with the last event that it received. `adopt_key` and `resume` continue those.
//!
//! An acquisition's task writes a key into the lock's queue (`enter`), waits for the grant (`wait`), and holds the lock
//! until the client releases it or the key disappears (`hold`). The task returns the final event. An error ends the
//! whole stream.
//!
//! The key is `NAME/SESSION/PLACE`, where the *place* is a number that tells a session's keys apart. A client may ask
//! for an *etcd key* instead: `NAME/SESSION`, as etcd's clients write it. The stream's *sweep* deletes the session's
//! keys that are not in `Context::keys_in_use`.
//!
//! A release has `writes_completed` set if no write that was made under the lock is still in flight. The next waiter
//! may then get the lock before the release has committed.

use std::{rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    mvcc,
    session::{Rule, WaitMode, WaitOutcome},
};
use conclave_storage::types::Revision;
use conclave_wire::conclave::v1::{AcquireLock, LockEvent, ReleaseLock, ReleaseRequest, lock_event::State};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::context::{Context, OfferedRelease, retry_write};
use crate::{
    inspect::lock_clients::{LeaveAddress, Listing},
    pipeline::status::Status,
    wait_queue::{
        attempt,
        entry::{Entered, Entry},
        errors::retry_transient,
        options::{AcquireKind, AcquireOptions},
        waiter_key::{OwnWrite, WaiterKey, queue_prefix},
    },
};

/// How long a lock is held before its key is watched for deletion, so that a short hold needs no watcher. The watcher
/// starts from the key's revision, so it also sees a deletion during this delay.
const WATCH_DELAY: Duration = Duration::from_millis(2);

const BAD_ETCD_KEY: Status = Status::new(
    Code::InvalidArgument,
    "conclave: etcd_key can be used once per session and name, and not with shared, permits or no_wait",
);

pub(super) fn final_event(id: u64, state: State) -> LockEvent {
    LockEvent { id, state: state.into(), ..Default::default() }
}

pub(super) fn rejection(id: u64, status: Status) -> LockEvent {
    LockEvent { code: status.code as i32, message: status.text.into_owned(), ..final_event(id, State::Rejected) }
}

pub(super) struct Acquisition {
    context: Rc<Context>,
    id: u64,
    options: AcquireOptions,
    has_etcd_key: bool,
    /// The client follows a handover's requests, and the lock is a mutex for which it waits.
    can_hand_over: bool,
    /// Receives the client's request to release the lock, or to stop waiting for it.
    released: oneshot::Receiver<ReleaseLock>,
    /// Counts towards the member's limit on waiters until the grant.
    waiter_permit: Option<OwnedSemaphorePermit>,
    /// The key's entry in the list that shows administrators which client holds or awaits each lock.
    listing: Option<Listing>,
    /// The lock was granted, by `grant` or on an earlier stream, so `wait_and_hold` skips the wait. This stays set
    /// after the release, for `drop` to record the hold time.
    is_held: bool,
    /// The wait or the hold has reached its final state, and was not just cut off by the end of the stream.
    has_ended: bool,
    /// When the wait or the hold began. This is wall time, because the acquisition may resume on another member.
    since_unix_us: i64,
}

impl Acquisition {
    pub(super) fn new(context: &Rc<Context>, request: &AcquireLock, released: oneshot::Receiver<ReleaseLock>) -> Self {
        let rule = if request.shared { Rule::Shared } else { Rule::Holders(request.permits.max(1) as usize) };
        let wait_mode = if request.no_wait { WaitMode::None } else { WaitMode::WhileKeyExists };
        let options = AcquireOptions {
            name: context.with_prefix(&request.name),
            lease: context.session.0,
            // A slice would keep the connection's read buffer alive.
            value: Bytes::copy_from_slice(&request.value),
            // The number is the place, which `start` chooses.
            kind: AcquireKind::NumberedLock { number: 0, rule, wait_mode },
            releases: Vec::new(),
            // This promises that an abandoned key is deleted without the wait queue's clean-up, here by a release or
            // the sweep. In return, the queue may grant the lock before the previous holder's key is deleted. etcd's
            // clients expect the holder's key to be the oldest, so a key in their format must wait for that deletion.
            client_cleans_up: !request.etcd_key,
        };
        Self {
            context: Rc::clone(context),
            id: request.id,
            options,
            has_etcd_key: request.etcd_key,
            can_hand_over: request.can_hand_over && rule == Rule::Holders(1) && !request.no_wait,
            released,
            waiter_permit: None,
            listing: None,
            is_held: false,
            has_ended: false,
            since_unix_us: chrono::Utc::now().timestamp_micros(),
        }
    }

    /// Runs a new acquisition. `last_release` is the number of the stream's last release before it.
    ///
    /// An error skips the clean-up of `keys_in_use` and the place, because both end with the stream. The stored key
    /// remains, so that the client can resume with it on its next stream.
    pub(super) async fn start(mut self, permit: OwnedSemaphorePermit, last_release: u64) -> Result<LockEvent, Error> {
        let context = Rc::clone(&self.context);
        self.waiter_permit = Some(permit);
        let rule = self.options.kind.rule();
        let wait_mode = self.options.kind.wait_mode();
        if self.has_etcd_key && (rule != Rule::Holders(1) || wait_mode == WaitMode::None) {
            return Ok(rejection(self.id, BAD_ETCD_KEY));
        }
        if wait_mode == WaitMode::None {
            // Otherwise the lock could be busy only because of a key that this client has already released.
            context.wait_for_releases_through(last_release).await;
        }

        // A stream may write only a limited number of keys at a time.
        let creation_permit = tokio::select! {
            biased;
            creation_permit = context.creations.acquire() => creation_permit,
            _ = &mut self.released => return Ok(final_event(self.id, State::Released)),
        };
        self.authorize().await?;

        let place = context.take_place()?;
        let numbered = AcquireKind::NumberedLock { number: place, rule, wait_mode };
        self.options.kind = if self.has_etcd_key { AcquireKind::EtcdLock } else { numbered };
        let key = self.options.key(context.session.0);
        // Places are unique, so only an etcd key can be in use already.
        let is_new_key = context.keys_in_use.borrow_mut().insert(key.clone());
        if !is_new_key {
            context.free_place(place);
            return Ok(rejection(self.id, BAD_ETCD_KEY));
        }

        let mut had_unknown_outcome = false;
        let entered = self.enter(&mut had_unknown_outcome).await;
        drop(creation_permit);
        let event = match entered {
            Ok(Entered { waiter, queue_was_empty, .. }) => {
                if queue_was_empty {
                    // This sets `is_held`, so `wait_and_hold` goes straight to the hold.
                    self.grant(&waiter, waiter.revision);
                } else if wait_mode != WaitMode::None {
                    self.report_state(&waiter, waiter.revision);
                }
                self.wait_and_hold(&waiter).await?
            }
            Err(Error::Stopped) => return Err(Error::Stopped),
            Err(error) => rejection(self.id, error.into()),
        };

        context.keys_in_use.borrow_mut().remove(&key);
        if had_unknown_outcome {
            // A delayed write could still create the key, so its place is not used again.
            context.sweep_needed.notify_one();
        } else if event.state() != State::Lost {
            // A key's name is reused only once no earlier request can refer to it. That is unknown for a lost key:
            // something else deleted it, and a repeat of that deletion could hit a new key of the same name.
            context.free_place(place);
        }
        Ok(event)
    }

    /// Finds the key of an earlier stream's event, and protects it from the sweep.
    pub(super) fn adopt_key(&self, last: &LockEvent) -> Option<WaiterKey> {
        let prefix = queue_prefix(&self.options.name);
        let key = self.context.with_prefix(&last.key);
        let lease = self.context.session.0;
        let stored = mvcc::get(&self.context.api.handle.read_view().view, &key)?;

        let is_own = key.starts_with(&prefix) && stored.lease == lease && stored.create_revision == last.token;
        if !is_own {
            return None;
        }

        // The insert fails if the client has listed the same key for another acquisition.
        let is_adopted = self.context.keys_in_use.borrow_mut().insert(key.clone());
        let revision = Revision(last.token);
        is_adopted.then_some(WaiterKey { prefix, key, revision, lease, own_write: OwnWrite::Nothing })
    }

    /// Continues from the last event that an earlier stream delivered.
    ///
    /// Unlike `start`, this frees no place: the key's place belongs to the stream that chose it.
    pub(super) async fn resume(mut self, waiter: WaiterKey, last: LockEvent) -> Result<LockEvent, Error> {
        self.is_held = last.state() == State::Held;
        // Keep the original start time, unless it is unset or not in the past by this member's clock.
        if last.since_unix_ms > 0 && last.since_unix_ms < self.since_unix_ms() {
            self.since_unix_us = last.since_unix_ms * 1_000;
        }
        self.update_listing(&waiter);

        let event = self.wait_and_hold(&waiter).await?;
        self.context.keys_in_use.borrow_mut().remove(&waiter.key);
        // An earlier stream may have written the key again while the sweep spared it.
        self.context.sweep_needed.notify_one();
        Ok(event)
    }

    async fn authorize(&self) -> Result<(), Error> {
        self.context.api.authorize_session(&self.context.metadata, self.context.session).await
    }

    /// Writes the key. A release does not interrupt this, so that the deletion follows the write.
    ///
    /// Sets `had_unknown_outcome` if any try of the write failed in a way that may still let it be applied.
    async fn enter(&mut self, had_unknown_outcome: &mut bool) -> Result<Entered, Error> {
        let Context { api, metadata, session, offered_release, .. } = &*self.context;
        let prefix = queue_prefix(&self.options.name);
        // If the client has just released the same lock, this transaction deletes the old key too (`offer_release`).
        let offer = offered_release.borrow_mut().take_if(|offer| offer.request.key.starts_with(&prefix));
        self.options.releases.extend(offer.as_ref().map(|offer| offer.request.clone()));

        // If the transaction finds the queue empty, the lock is granted without a wait. That check is skipped if this
        // member already follows the queue's changes. With authentication on it always runs, because it
        // makes the transaction require read permission for the whole queue.
        let check_empty = api.is_auth_enabled() || !api.wait_queues.is_followed(&self.options.name);
        let entry = Entry::new(api, &self.options, session.0, check_empty);
        let entered = retry_write(had_unknown_outcome, async || entry.try_enter(api, metadata).await).await?;

        if let Some(offer) = offer {
            let _ = offer.committed.send(());
        }
        Ok(entered)
    }

    async fn wait_and_hold(&mut self, waiter: &WaiterKey) -> Result<LockEvent, Error> {
        let ended_early = if self.is_held { None } else { self.wait(waiter).await? };
        let event = match ended_early {
            Some(event) => event,
            None => final_event(self.id, self.hold(waiter).await?),
        };
        self.has_ended = true;
        Ok(event)
    }

    /// Waits for the grant. Returns the final event if the acquisition ends first.
    async fn wait(&mut self, waiter: &WaiterKey) -> Result<Option<LockEvent>, Error> {
        let api = Rc::clone(&self.context.api);
        let options = &self.options;
        // The mode of `AcquireKind::EtcdLock` is `Endless`, which reports a deleted key only when its turn would have
        // come, as etcd's Lock service does. A stream uses only etcd's key format, and reports the loss at once.
        let wait_mode = if self.has_etcd_key { WaitMode::WhileKeyExists } else { options.kind.wait_mode() };
        let rule = options.kind.rule();
        let outcome = loop {
            let obstacle = tokio::select! {
                biased;
                release = &mut self.released => {
                    let release = release.map_err(|_| Error::Stopped)?;
                    return Ok(Some(final_event(self.id, self.delete(waiter, release.writes_completed).await?)));
                }
                outcome = retry_transient(async || api.wait_queues.wait(&api, waiter, options, wait_mode).await) => break outcome?,
                obstacle = api.wait_queues.wait_for_obstacle(&api, waiter, rule) => obstacle,
            };
            // The obstacle may be gone by now, and a later stream may have granted the lock.
            let leave = async || waiter.delete_if_behind(&api, &self.context.metadata, &obstacle.keys).await;
            if retry_transient(leave).await? {
                return Ok(Some(rejection(self.id, obstacle.error)));
            }
        };

        if outcome == WaitOutcome::Blocked {
            // The client asked not to wait. It never held the lock, so it has no writes in flight under it.
            let writes_completed = true;
            let refusal = api.wait_queues.obstacle(&api, waiter, rule).map(|status| rejection(self.id, status));
            self.delete(waiter, writes_completed).await?;
            return Ok(refusal.or(Some(final_event(self.id, State::Busy))));
        }
        // The client may have lost its permission during the wait.
        self.authorize().await?;
        let view = api.handle.read_view();
        if outcome == WaitOutcome::KeyDeleted || !waiter.exists_in(&view) {
            return Ok(Some(final_event(self.id, State::Lost)));
        }
        self.grant(waiter, view.position.revision);
        Ok(None)
    }

    /// Waits until the client releases the lock or its key is deleted, and returns the final state.
    async fn hold(&mut self, waiter: &WaiterKey) -> Result<State, Error> {
        let api = Rc::clone(&self.context.api);
        let deleted = async {
            tokio::time::sleep(WATCH_DELAY).await;
            retry_transient(async || attempt::wait_for_deletion(&api, &waiter.key, waiter.revision).await).await
        };
        let release = tokio::select! {
            biased;
            release = &mut self.released => release.map_err(|_| Error::Stopped)?,
            deleted = deleted => return deleted.map(|()| State::Lost),
        };

        // Stop listing this client as the holder now, because the next waiter can get the lock before this key is gone.
        self.listing = None;
        if !waiter.exists_in(&api.handle.read_view()) {
            return Ok(State::Lost);
        }
        let is_deleted = self.offer_release(release_request(waiter, release.writes_completed)).await;
        if is_deleted {
            return Ok(State::Released);
        }
        self.delete(waiter, release.writes_completed).await
    }

    /// Tries to save a log entry for a client that releases a lock and at once acquires it again.
    ///
    /// This leaves the release in the stream's context, and yields. If the task of the new acquisition runs meanwhile,
    /// its `enter` deletes the old key in the transaction that writes the new one. Returns whether that has committed.
    /// If not, the caller must delete the key.
    async fn offer_release(&self, request: ReleaseRequest) -> bool {
        let token = request.token;
        let (committed, outcome) = oneshot::channel();
        self.context.offered_release.replace(Some(OfferedRelease { request, committed }));
        tokio::task::yield_now().await;

        // Withdraw the offer if no acquisition has taken it. That drops `committed`, so `outcome` fails.
        self.context.offered_release.borrow_mut().take_if(|offer| offer.request.token == token);
        outcome.await.is_ok()
    }

    async fn delete(&self, waiter: &WaiterKey, writes_completed: bool) -> Result<State, Error> {
        let existed = self.context.delete(&release_request(waiter, writes_completed)).await?;
        Ok(if existed { State::Released } else { State::Lost })
    }

    /// Records the wait time, marks the lock as held, restarts the clock for the hold, and tells the client.
    fn grant(&mut self, waiter: &WaiterKey, revision: Revision) {
        self.context.api.calls.lock_waits.observe(self.elapsed());
        self.waiter_permit = None;
        self.is_held = true;
        self.since_unix_us = chrono::Utc::now().timestamp_micros();
        self.report_state(waiter, revision);
    }

    /// Sends the current state to the client, and updates `listing`.
    fn report_state(&mut self, waiter: &WaiterKey, revision: Revision) {
        self.update_listing(waiter);
        let event = LockEvent {
            id: self.id,
            state: if self.is_held { State::Held } else { State::Waiting }.into(),
            key: waiter.key.slice(self.context.key_prefix.len()..),
            token: waiter.revision.0,
            revision: revision.0,
            since_unix_ms: self.since_unix_ms(),
            ..Default::default()
        };
        // Without a receiver, this task is about to be stopped.
        let _ = self.context.progress.send(Box::new(event));
    }

    fn update_listing(&mut self, waiter: &WaiterKey) {
        let Context { api, client, leave_requests, last_heartbeat, .. } = &*self.context;
        let leave_address = self.can_hand_over.then(|| LeaveAddress {
            stream: Arc::clone(leave_requests),
            acquisition: self.id,
            last_heartbeat: Arc::clone(last_heartbeat),
        });
        let since_unix_ms = self.since_unix_ms();
        let listing = self.listing.get_or_insert_with(|| api.inspector.lock_clients.listing(client, waiter.revision));
        listing.update(self.is_held, since_unix_ms, leave_address);
    }

    fn since_unix_ms(&self) -> i64 {
        self.since_unix_us / 1_000
    }

    fn elapsed(&self) -> Duration {
        Duration::from_micros(u64::try_from(chrono::Utc::now().timestamp_micros() - self.since_unix_us).unwrap_or(0))
    }
}

impl Drop for Acquisition {
    fn drop(&mut self) {
        // If only the stream ended, the hold may continue on the next one.
        if self.is_held && (self.has_ended || self.context.has_session_ended.get()) {
            self.context.api.calls.lock_holds.observe(self.elapsed());
        }
    }
}

/// `answered` is the name that `ReleaseRequest` has for `writes_completed`. The token limits the deletion to this key,
/// so a delayed release spares a later key that reuses the place.
fn release_request(waiter: &WaiterKey, writes_completed: bool) -> ReleaseRequest {
    ReleaseRequest { key: waiter.key.clone(), token: waiter.revision.0, answered: writes_completed }
}

//! Waits in the queue of a lock or election until it is acquired.
//!
//! A client may send the same acquisition several times, also to different members. These *attempts* share one key.
//! An attempt that fails or is cancelled *cleans up*: it deletes the key, unless another attempt may rely on the key.
//!
//! # Invariants
//!
//! - A cancelled waiter leaves the queue, unless another attempt of it may hold the lock (see the module `attempt`).
//!   The key is written and removed in a task that outlives the call (process test `fenced_lock`).
//! - A waiter is woken only by changes that affect it (see `wait_queue::registry`).
//! - An acquisition is valid at a revision newer than the start of the call, because entering the queue is itself a
//!   write.
//! - At most [`MAX_WAITING`] calls wait on this member. Further calls are rejected immediately.

use std::{rc::Rc, sync::Arc, time::Instant};

use conclave_state::{
    error::Error,
    lease,
    session::{WaitMode, WaitOutcome},
};
use conclave_storage::types::LeaseId;
use conclave_wire::etcdserverpb as pb;
use tokio::sync::{Semaphore, oneshot};

use super::{
    entry::{Entered, Entry},
    errors::{etcd_status, has_unknown_outcome},
    options::{AcquireKind, AcquireOptions},
    waiter_key::{self, WaiterKey, lease_or_new},
};
use crate::{
    Api,
    pipeline::{metadata::Metadata, status::Status},
};

/// Maximum number of waiting calls. Each costs a few KB and one of the member's 100,000 watchers.
pub(crate) const MAX_WAITING: usize = 10_000;

/// Creates the semaphore that limits waiters across all of a member's request threads.
#[must_use]
pub fn waiter_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_WAITING))
}

/// A successful acquisition.
pub(crate) struct Acquisition {
    pub(crate) waiter: WaiterKey,
    /// The header from when the key entered the queue.
    pub(crate) entered: pb::ResponseHeader,
    /// The header from the time of acquisition.
    pub(crate) reached: pb::ResponseHeader,
}

type ResultSender = oneshot::Sender<Result<Acquisition, Status>>;

/// Enters the queue and waits for the acquisition.
///
/// The work runs in its own task, so that it can release the key if the call is cancelled.
pub(crate) async fn enter_and_wait(
    api: &Rc<Api>,
    metadata: Metadata,
    options: AcquireOptions,
) -> Result<Acquisition, Status> {
    let Ok(permit) = Arc::clone(&api.waiter_permits).try_acquire_owned() else {
        // The request also lists keys to release, normally in the write that enters the queue. Release them despite
        // the rejection, because the current waiters may be blocked on them. Each release is a proposal of its own
        // here, so each counts against the user's rate limit.
        let metadata = Metadata { charges_rate_once: false, ..metadata };
        for release in &options.releases {
            waiter_key::release(api, &metadata, release).await?;
        }
        return Err(options.kind.status(Error::RequestTooManyRequests));
    };

    let (response, response_rx) = oneshot::channel();
    let api = Rc::clone(api);
    tokio::task::spawn_local(async move {
        run_acquisition(&api, &metadata, options, response).await;
        drop(permit);
    });
    response_rx.await.unwrap_or(Err(Error::Stopped.into()))
}

/// Runs one attempt: enters the queue, claims the key if it already existed, and waits for the grant. It starts again
/// if another attempt changes or removes the key meanwhile.
///
/// `response` closes when the call is cancelled. If the wait fails, or the client is no longer there to receive the
/// grant, the key is cleaned up so that it does not block the queue.
async fn run_acquisition(api: &Rc<Api>, metadata: &Metadata, mut options: AcquireOptions, mut response: ResultSender) {
    let started = Instant::now();
    let lease = match lease_or_new(api, metadata, options.lease).await {
        Ok(lease) => lease,
        Err(status) => {
            let _ = response.send(Err(status));
            return;
        }
    };

    loop {
        // The write that enters the queue can also report that the queue was empty, which grants the lock at once.
        // That check is needless if this member already watches the queue's keys for other waiters.
        let check_empty = !api.wait_queues.is_followed(&options.name);
        let entry = Entry::new(api, &options, lease, check_empty);
        let mut entered = match entry.try_enter_until(response.closed(), api, metadata).await {
            Ok(entered) => entered,
            Err(error) => {
                let _ = response.send(Err(options.kind.status(error)));
                if may_have_written_key(error) {
                    entry.take_back(api, metadata, &options).await;
                }
                return;
            }
        };

        // The releases are committed, so entering again must not repeat them.
        options.releases.clear();
        let outcome = match claim(api, metadata, &options, &mut entered).await {
            Ok(true) => tokio::select! {
                biased;
                error = entered.waiter.until_withdrawn(api, metadata) => Err(options.kind.status(error)),
                outcome = wait_for_grant(api, metadata, &options, &entered) => outcome,
                () = response.closed() => Err(Error::Canceled.into()),
                () = stopping_or_draining(api, metadata) => Err(Error::Stopped.into()),
            },
            // The key changed before this attempt could claim it.
            Ok(false) => Ok(None),
            Err(error) => Err(options.kind.status(error)),
        };

        let waiter = entered.waiter;
        match outcome {
            Ok(Some(acquisition)) => {
                api.calls.lock_waits.observe(started.elapsed());
                if response.send(Ok(acquisition)).is_err() {
                    waiter.clean_up(api, metadata, &options).await;
                } else if matches!(options.kind, AcquireKind::EtcdLock | AcquireKind::Election) {
                    // Remember the grant, so that `claim` needs no write if the holder asks again.
                    api.queue_watchers.grants.insert(waiter.revision);
                }
            }
            // Another attempt changed or removed the key. Enter again, if the client still waits.
            Ok(None) if response.is_closed() => {}
            Ok(None) => continue,
            Err(status) => {
                waiter.clean_up(api, metadata, &options).await;
                let _ = response.send(Err(status));
            }
        }
        return;
    }
}

/// Returns whether a failed write may have left a key, which would block the queue. A proposal that fails with
/// `NoLeader` or `LeaderChanged` was never sent or is known to be lost.
fn may_have_written_key(error: Error) -> bool {
    has_unknown_outcome(error) && !matches!(error, Error::NoLeader | Error::LeaderChanged)
}

/// Protects a key that an earlier attempt created, by writing it again. That attempt's clean-up deletes the key only if
/// it is unchanged. An election's candidate writes its new value, and a lock keeps the value that it found.
///
/// Returns `false` if the key has changed since it was found. The caller must then enter the queue again.
async fn claim(api: &Api, metadata: &Metadata, options: &AcquireOptions, entered: &mut Entered) -> Result<bool, Error> {
    // Entering has already written the key, unless a call of etcd's Lock or Election service found an existing one.
    if entered.waiter.own_write.revision().is_some() {
        return Ok(true);
    }
    let Some(found_value) = &entered.found else { return Ok(true) };

    let value = if options.kind == AcquireKind::Election { &options.value } else { found_value };
    // No clean-up deletes a key that this member has granted, so a holder that asks again needs no write.
    if value == found_value && api.queue_watchers.grants.contains(entered.waiter.revision) {
        return Ok(true);
    }
    entered.waiter.rewrite(api, metadata, found_value.clone(), value.clone()).await
}

/// Completes when this member stops or drains, so that waiters can move to another member.
async fn stopping_or_draining(api: &Api, metadata: &Metadata) {
    let mut stopping = api.signals.stopping.clone();
    let mut draining = api.handle.draining();
    // A dropped sender means that the member has stopped.
    tokio::select! {
        _ = stopping.wait_for(|stopping| *stopping) => {}
        _ = draining.wait_for(|draining| *draining), if metadata.moves_on_drain() => {}
    }
}

/// Waits until the key is granted. Returns `None` if another attempt's clean-up removed the key. The caller must
/// then enter the queue again.
async fn wait_for_grant(
    api: &Rc<Api>,
    metadata: &Metadata,
    options: &AcquireOptions,
    entered: &Entered,
) -> Result<Option<Acquisition>, Status> {
    let Entered { waiter, header, queue_was_empty, .. } = entered;
    let granted = |reached| Ok(Some(Acquisition { waiter: waiter.clone(), entered: *header, reached }));
    if *queue_was_empty {
        return granted(*header);
    }

    let to_status = |error| options.kind.status(error);
    let has_lease = || lease::get(&api.handle.read_view().view, LeaseId(waiter.lease)).is_some();
    // Calls of etcd's services use `Endless`, which waits for the key's turn even if the key is deleted. But if another
    // attempt's clean-up deletes the key, this attempt has to enter again at once. So these calls first wait only while
    // the key exists, and continue with `Endless` below if the deletion had another cause.
    let is_etcd = options.kind.wait_mode() == WaitMode::Endless;
    let wait_mode = if is_etcd { WaitMode::WhileKeyExists } else { options.kind.wait_mode() };
    let mut outcome = tokio::select! {
        biased;
        outcome = api.wait_queues.wait(api, waiter, options, wait_mode) => outcome.map_err(to_status)?,
        obstacle = api.wait_queues.wait_for_obstacle(api, waiter, options.kind.rule()), if !is_etcd => {
            waiter.check_permissions(api, metadata, &api.handle.read_view()).map_err(to_status)?;
            return Err(obstacle.error);
        }
    };

    let key_exists = waiter.exists_in(&api.handle.read_view());
    let may_be_cleaned_up = !key_exists && !options.client_cleans_up && has_lease();
    if may_be_cleaned_up && waiter.was_cleaned_up(api, options.kind.rule()).await.map_err(to_status)? {
        return Ok(None);
    }

    if is_etcd && outcome == WaitOutcome::KeyDeleted {
        // etcd reports a lost key only when its turn would have come.
        outcome = api.wait_queues.wait(api, waiter, options, WaitMode::Endless).await.map_err(to_status)?;
    }

    // Permissions and the key itself may have changed during the wait.
    let view = api.handle.read_view();
    waiter.check_permissions(api, metadata, &view).map_err(to_status)?;
    match outcome {
        // The client asked not to wait.
        WaitOutcome::Blocked => {
            return Err(api.wait_queues.obstacle(api, waiter, options.kind.rule()).unwrap_or(Error::LockHeld.into()));
        }
        WaitOutcome::Granted if waiter.exists_in(&view) => {}
        // In the remaining cases the key is gone. A candidate whose lease still exists has lost the election.
        WaitOutcome::Granted if options.kind == AcquireKind::Election && has_lease() => {
            return Err(etcd_status(Error::ElectionNotLeader));
        }
        // As in etcd, a candidate whose lease has ended succeeds here, and finds out when it proclaims.
        WaitOutcome::Granted if options.kind == AcquireKind::Election => {}
        WaitOutcome::Granted if options.kind == AcquireKind::EtcdLock => return Err(Error::SessionExpired.into()),
        WaitOutcome::Granted | WaitOutcome::KeyDeleted => return Err(Error::PlaceLost.into()),
    }
    granted(api.header(view.position.revision, api.handle.status().term))
}

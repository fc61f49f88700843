//! One acquisition of a lock, on a server that lacks Conclave's lock *stream*, which the parent module emulates. As in
//! etcd's `concurrency` package, each waiter watches the keys that block it.
//!
//! A lock's queue is all keys under `NAME/`, ordered by create revision. An acquisition adds its key, whose create
//! revision is its fencing token. It holds the lock once no older key blocks it, and deletes the key when it ends.
//!
//! An acquisition that began on an earlier stream is *resumed*: its key already exists, and `request.last` is the last
//! event that the client received for it.
//!
//! `context.keys` lists the keys of the stream's acquisitions. The `audit` module regularly compares that list with the
//! store. It reports a listed key that is gone as a lost lock, and deletes stray keys that a delayed write created.

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::{AcquireLock, LockEvent, lock_event::State},
    etcdserverpb::{
        RangeRequest, TxnRequest, TxnResponse,
        compare::CompareResult,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::event::EventType,
};
use tokio::{sync::oneshot, time::Instant};

use super::{Context, KeyState, audit, new_event, rejection};
use crate::{Error, Keys, call::Repeat, locked, txn};

/// The suffix of a reader's key.
pub(super) const SHARED: &str = "/shared";

/// Runs an acquisition until `released` closes or the lock cannot be granted. Returns the final event, once the key is
/// gone.
pub(super) async fn run(
    context: &Context,
    request: AcquireLock,
    key: Bytes,
    mut released: oneshot::Receiver<()>,
) -> Result<LockEvent, Error> {
    let id = request.id;
    let token = match &request.last {
        // A resumed acquisition is already in the queue.
        Some(last) => last.token,
        // A release does not interrupt the write. Otherwise the deletion below could overtake it.
        None => match join_queue(context, &request, &key).await {
            Ok(token) => token,
            Err(Error::Refused { code, text }) => return Ok(rejection(id, code, text)),
            Err(Error::SessionLost) => return Ok(new_event(id, State::Lost)),
            Err(error) => return Err(error),
        },
    };

    let state = tokio::select! {
        biased;
        _ = &mut released => State::Released,
        not_granted = wait_and_hold(context, &request, &key, token) => not_granted?,
    };

    // Leave the queue. If the key is already gone, the lock was lost.
    let compare = vec![txn::created(&key, CompareResult::Equal, token)];
    let delete = TxnRequest { compare, success: vec![txn::delete(Keys::one(key))], failure: Vec::new() };
    let mut retried = false;
    let response = commit(context, delete, &mut retried).await?;
    // An attempt whose response was lost may have deleted the key.
    let existed = response.succeeded || retried;
    Ok(new_event(id, if existed { state } else { State::Lost }))
}

/// Creates the key, and returns its create revision.
async fn join_queue(context: &Context, request: &AcquireLock, key: &Bytes) -> Result<i64, Error> {
    let is_absent = txn::created(key, CompareResult::Equal, 0);
    let create = TxnRequest {
        compare: vec![is_absent],
        success: vec![txn::put_on(context.session, key.clone(), request.value.clone())],
        // The read finds a key that an earlier attempt created. Servers authorize both branches, so the count makes the
        // request fail, before any key exists, if the user may not read the queue.
        failure: vec![txn::read(Keys::one(key.clone())), txn::count(queue_keys(request))],
    };
    let mut retried = false;
    let response = commit(context, create, &mut retried).await;
    if retried {
        // The abandoned attempt may still arrive, and create the key again after its release.
        audit::expect_late_writes(context);
    }

    let response = response?;
    let revision = response.header.unwrap_or_default().revision;
    let existing = txn::found(response);
    Ok(existing.first().map_or(revision, |kv| kv.create_revision))
}

/// Sends an idempotent transaction. Sets `retried` if an attempt was abandoned.
async fn commit(context: &Context, txn: TxnRequest, retried: &mut bool) -> Result<TxnResponse, Error> {
    let until = Instant::now() + context.client.options().deadline;
    context.client.call_noting_retry("/etcdserverpb.KV/Txn", Repeat::Yes, txn, until, None, retried).await
}

/// Reports `Waiting` while older keys block this one, then reports `Held` and stays pending. Returns only if the lock
/// cannot be granted, with `Busy` or `Lost`.
async fn wait_and_hold(context: &Context, request: &AcquireLock, key: &Bytes, token: i64) -> Result<State, Error> {
    let mut reported = request.last.as_ref().map(LockEvent::state);
    while reported != Some(State::Held) {
        let Some((older, revision)) = older_keys(context, request, token).await? else { return Ok(State::Lost) };
        let blockers = blockers(&older, request);
        if blockers.is_some() && request.no_wait {
            // A blocker may be a stale key that a delayed write of this session created. Delete those and look again.
            let deleted = audit::delete_unwanted(context, older).await?;
            if deleted > 0 {
                continue;
            }
            return Ok(State::Busy);
        }

        let state = if blockers.is_some() { State::Waiting } else { State::Held };
        if reported != Some(state) {
            reported = Some(state);
            let since_unix_ms = chrono::Utc::now().timestamp_millis();
            let event = LockEvent { key: key.clone(), token, revision, since_unix_ms, ..new_event(request.id, state) };
            locked(&context.keys).insert(key.clone(), KeyState::Reported(event.clone()));
            let _ = context.events.send(event);
        }

        // Wait until a blocker is deleted, and then read the queue again.
        if let Some(blockers) = blockers {
            let mut watcher = context.client.watch(blockers, revision + 1);
            loop {
                let changes = watcher.next().await?;
                if changes.events.iter().any(|event| event.r#type() == EventType::Delete) {
                    break;
                }
            }
        }
    }
    std::future::pending().await
}

/// Returns the keys older than `token`, oldest first, and the revision of the read. `None` means that the waiter's own key is gone.
async fn older_keys(context: &Context, request: &AcquireLock, token: i64) -> Result<Option<(Vec<Bytes>, i64)>, Error> {
    let Keys { key, end } = queue_keys(request);
    let range = RangeRequest {
        key,
        range_end: end,
        keys_only: true,
        max_create_revision: token,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    };
    let mut response = context.client.range(range).await?;

    // The read ends at `token`, so the waiter's own key comes last.
    let own_key = response.kvs.pop_if(|newest| newest.create_revision == token);
    if own_key.is_none() {
        return Ok(None);
    }
    let older = response.kvs.into_iter().map(|kv| kv.key).collect();
    Ok(Some((older, response.header.unwrap_or_default().revision)))
}

/// Returns the keys to watch for a deletion, or `None` if the lock is available.
fn blockers(older: &[Bytes], request: &AcquireLock) -> Option<Keys> {
    if request.shared {
        // A reader waits for the nearest writer ahead of it.
        older.iter().rfind(|key| !key.ends_with(SHARED.as_bytes())).cloned().map(Keys::one)
    } else if request.permits <= 1 {
        // A mutex or a writer waits for the key just ahead of it.
        older.last().cloned().map(Keys::one)
    } else {
        // Any holder of a semaphore may free a permit, so the whole queue is watched.
        (older.len() >= request.permits as usize).then(|| queue_keys(request))
    }
}

fn queue_keys(request: &AcquireLock) -> Keys {
    Keys::prefix([&request.name[..], b"/"].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_watches_only_the_keys_that_block_it() {
        let queue = ["l/1/a", "l/2/b/shared", "l/3/c", "l/4/d/shared", "l/5/e/shared"].map(Bytes::from);
        let writer = AcquireLock { name: "l".into(), permits: 1, ..Default::default() };
        let reader = AcquireLock { name: "l".into(), shared: true, ..Default::default() };
        let semaphore = AcquireLock { name: "l".into(), permits: 3, ..Default::default() };

        assert_eq!(blockers(&[], &writer), None);
        assert_eq!(blockers(&queue[..2], &writer), Some(Keys::one("l/2/b/shared")), "a writer waits for readers too");
        assert_eq!(blockers(&queue, &reader), Some(Keys::one("l/3/c")), "a reader waits only for writers");
        assert_eq!(blockers(&queue[..2], &semaphore), None);
        assert_eq!(blockers(&queue[..3], &semaphore), Some(Keys::prefix("l/")), "any holder may free a permit");
    }
}

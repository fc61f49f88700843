//! Compares a stream's lock keys with the store, once a second while it has any.
//!
//! The *stream* is the session stream that the adapter emulates for servers without one. When it fails, the session
//! continues on a new one.
//!
//! `context.keys` lists the keys that the stream's acquisitions use. The store can differ from it in two ways:
//!
//! - A listed key is gone, for example because another client deleted it. Its acquisition is reported as lost.
//! - The session has a lock key that is not listed, because an earlier stream or a delayed write left it behind. It
//!   would block other clients until the session ends, so a *sweep* deletes it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::{LockEvent, lock_event::State},
    etcdserverpb::TxnRequest,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{Context, KeyState, PLACE_BITS, new_event, queue::SHARED};
use crate::{
    Error, Keys, locked,
    session::retired::MAX_WRITE_DELAY,
    store::{MAX_BATCH, Store},
    txn,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Audits until a request fails or a round takes longer than `ttl`, and never returns `Ok`. The error fails the stream.
/// Dropping `first_sweep` wakes the tasks that wait for the keys of earlier streams to be deleted.
pub(super) async fn run(
    context: Arc<Context>,
    ttl: Duration,
    first_sweep: watch::Sender<()>,
) -> Result<LockEvent, Error> {
    sweep(&context).await?;
    drop(first_sweep);

    loop {
        sleep(INTERVAL).await;
        let check = async {
            for lost in lost_keys(&context).await? {
                let _ = context.events.send(lost);
            }
            sweep(&context).await
        };
        timeout(ttl.max(INTERVAL), check).await.map_err(|_| Error::Deadline)??;
    }
}

/// Turns sweeps on for as long as a write that was already sent may still arrive. At other times they are skipped.
pub(super) fn expect_late_writes(context: &Context) {
    *locked(&context.sweep_until) = Instant::now() + MAX_WRITE_DELAY;
}

/// Returns an event for each holder or waiter whose key is gone.
pub(super) async fn lost_keys(context: &Context) -> Result<Vec<LockEvent>, Error> {
    let expected: Vec<_> = locked(&context.keys).values().filter_map(KeyState::event_to_audit).cloned().collect();
    let mut lost = Vec::new();
    for batch in expected.chunks(MAX_BATCH) {
        let reads = batch.iter().map(|event| txn::read(Keys::one(event.key.clone()))).collect();
        let found = txn::found(context.client.read(reads).await?);

        let keys = locked(&context.keys);
        for event in batch {
            // A token is the key's create revision.
            let exists = found.iter().any(|kv| kv.key == event.key && kv.create_revision == event.token);
            // The acquisition may have released its key during the read.
            let is_still_expected = || {
                keys.get(&event.key)
                    .and_then(KeyState::event_to_audit)
                    .is_some_and(|current| current.token == event.token)
            };
            if !exists && is_still_expected() {
                lost.push(new_event(event.id, State::Lost));
            }
        }
    }
    Ok(lost)
}

/// Deletes the unwanted lock keys of this stream and earlier ones.
async fn sweep(context: &Context) -> Result<(), Error> {
    if Instant::now() >= *locked(&context.sweep_until) {
        return Ok(());
    }
    delete_unwanted(context, context.client.lease_keys(context.session).await?).await.map(drop)
}

/// Deletes those of `keys` that this stream or an earlier one left behind, and returns how many there were.
///
/// Acquisitions that continue from an earlier stream must already be in `context.keys`, or their keys are deleted too.
pub(super) async fn delete_unwanted(context: &Context, mut keys: Vec<Bytes>) -> Result<usize, Error> {
    keys.retain(|key| {
        creating_stream(key, context.session).is_some_and(|number| (1..=context.stream).contains(&number))
            && !locked(&context.keys).contains_key(key)
    });
    for batch in keys.chunks(MAX_BATCH) {
        let success = batch.iter().map(|key| txn::delete(Keys::one(key.clone()))).collect();
        context.client.txn_with_retry(TxnRequest { success, ..Default::default() }).await?;
    }
    Ok(keys.len())
}

/// Returns the number of the stream that created a key `NAME/SESSION/PLACE[/shared]`, or `None` for any other key. A
/// session numbers its streams from 1, and that number is in the upper bits of `PLACE`.
fn creating_stream(key: &[u8], session: i64) -> Option<u64> {
    let key = String::from_utf8_lossy(key.strip_suffix(SHARED.as_bytes()).unwrap_or(key));
    let (_, place) = key.rsplit_once(&format!("/{session:x}/"))?;
    Some(u64::from_str_radix(place, 16).ok()? >> PLACE_BITS)
}

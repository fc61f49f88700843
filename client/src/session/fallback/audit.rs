//! Compares a stream's lock keys with the store, once a second while it has any.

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

use super::{Context, PLACE_BITS, new_event, queue::SHARED};
use crate::{
    Error, Keys, locked,
    session::retired::MAX_WRITE_DELAY,
    store::{MAX_BATCH, Store},
    txn,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Returns only if the keys cannot be confirmed within `ttl`. Drops `first_sweep` after the first sweep.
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

pub(super) fn expect_late_writes(context: &Context) {
    *locked(&context.sweep_until) = Instant::now() + MAX_WRITE_DELAY;
}

/// Returns an event for each holder or waiter whose key is gone.
pub(super) async fn lost_keys(context: &Context) -> Result<Vec<LockEvent>, Error> {
    let expected: Vec<_> = locked(&context.keys).values().filter(|event| event.token != 0).cloned().collect();
    let mut lost = Vec::new();
    for batch in expected.chunks(MAX_BATCH) {
        let reads = batch.iter().map(|event| txn::read(Keys::one(event.key.clone()))).collect();
        let found = txn::found(context.client.read(reads).await?);

        let keys = locked(&context.keys);
        for event in batch {
            let exists = found.iter().any(|kv| kv.key == event.key && kv.create_revision == event.token);
            if !exists && keys.get(&event.key).is_some_and(|current| current.token == event.token) {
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
/// The stream must already know all acquisitions that it resumes.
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

/// Returns the stream number in a key of the form `NAME/SESSION/PLACE[/shared]`.
fn creating_stream(key: &[u8], session: i64) -> Option<u64> {
    let key = String::from_utf8_lossy(key.strip_suffix(SHARED.as_bytes()).unwrap_or(key));
    let (_, place) = key.rsplit_once(&format!("/{session:x}/"))?;
    Some(u64::from_str_radix(place, 16).ok()? >> PLACE_BITS)
}

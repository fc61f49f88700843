//! Deletes the lock keys of a session that its client no longer wants. Each LockSession stream runs this as a task.
//!
//! A session is a lease, and its streams are numbered from 1. Suppose that a client asks for a lock on stream 1, whose
//! member then pauses. The client resumes the session on stream 2, without that request. When the first member
//! continues, it may still write the key, which would block the lock for as long as the session lives.
//!
//! That write can arrive at any time, so a resumed stream scans the lease's keys in the local store after each put on
//! that lease, and deletes those that none of its acquisitions uses. Stream 1 has no predecessor, and starts sweeping
//! only if one of its own writes had an unknown outcome.

use std::{convert::Infallible, ops::ControlFlow, rc::Rc, time::Duration};

use bytes::Bytes;
use conclave_state::{error::Error, lease, mvcc, session::queue_prefix};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::v1::ReleaseRequest;
use tokio::task::JoinSet;

use super::{
    context::{Context, FIRST_SWEEP, PLACE_BITS},
    timer::sleep_aligned,
};
use crate::wait_queue::{errors::retry_transient, waiter_key::hexadecimal};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Keeps the cost per second constant for a session with very many keys.
const INTERVAL_PER_KEY: Duration = Duration::from_micros(200);
/// One pass collects unwanted keys up to this size, and deletes them concurrently.
const BATCH_BYTES: usize = 16 << 10;

/// The result of one pass over a session's keys.
#[derive(Default)]
struct Scan {
    examined: u32,
    unwanted: Vec<ReleaseRequest>,
}

pub(super) async fn run(context: &Rc<Context>) -> Result<Infallible, Error> {
    if context.stream == 1 {
        context.sweep_needed.notified().await;
    }
    // Most streams never get here, and need no memory for the rest.
    Box::pin(sweep_repeatedly(context)).await
}

async fn sweep_repeatedly(context: &Rc<Context>) -> Result<Infallible, Error> {
    let handle = &context.api.handle;
    // Catch up with the leader, so that the first scan sees every key that is already committed.
    retry_transient(async || handle.linearizable().await).await?;
    let _subscription = context.api.sweepers.subscribe(context);

    loop {
        let Scan { examined, unwanted } = retry_transient(async || scan(context).await).await?;
        if !unwanted.is_empty() {
            delete_all(context, unwanted).await?;
            continue;
        }

        // No key of an earlier stream is left. Wake the try-locks and releases that were waiting for that.
        context.finish_release(FIRST_SWEEP);

        // Scan again when that is needed, but at most once per interval.
        sleep_aligned(&context.api, MIN_INTERVAL.max(INTERVAL_PER_KEY * examined)).await;
        context.sweep_needed.notified().await;
    }
}

async fn scan(context: &Context) -> Result<Scan, Error> {
    let _turn = context.api.sweepers.scans.acquire().await;

    // An acquisition adds its key to `keys_in_use` before it writes the key. With no await between these two lines,
    // every wanted key in the view is therefore in `in_use` too.
    let view = context.api.handle.read_view();
    let in_use = context.keys_in_use.borrow().clone();

    let Context { session, stream, .. } = *context;
    let scan = move || {
        let mut scan = Scan::default();
        let mut bytes = 0;
        let _ = lease::visit_keys(&view.view, session, &mut |key| {
            scan.examined = scan.examined.saturating_add(1);
            // The keys of a later stream are not this one's to delete.
            if !in_use.contains(key)
                && creating_stream(key, session).is_some_and(|number| (1..=stream).contains(&number))
            {
                let key = Bytes::copy_from_slice(key);
                bytes += key.len();
                // A lock's token is its key's create revision. Writes under the lock may still be in flight (`answered:
                // false`), so the next waiter must wait until the deletion is committed.
                let token = mvcc::get(&view.view, &key).map(|stored| stored.create_revision);
                scan.unwanted.extend(token.map(|token| ReleaseRequest { key, token, answered: false }));
            }
            if bytes < BATCH_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scan
    };
    context.api.readers.run(scan).await
}

async fn delete_all(context: &Rc<Context>, unwanted: Vec<ReleaseRequest>) -> Result<(), Error> {
    let mut deletions = JoinSet::new();
    for release in unwanted {
        let context = Rc::clone(context);
        deletions.spawn_local(async move { context.delete(&release).await });
    }
    while let Some(deleted) = deletions.join_next().await {
        deleted.unwrap_or(Err(Error::Stopped))?;
    }
    Ok(())
}

/// Returns the number of the stream that created a lock key, or `None` if `key` is no lock key of `session`.
///
/// The key has the form `NAME/SESSION/PLACE[/shared]`, where PLACE is `stream << PLACE_BITS | counter` in hexadecimal.
fn creating_stream(key: &[u8], session: LeaseId) -> Option<u64> {
    let mut parts = std::str::from_utf8(&key[queue_prefix(key)?.len()..]).ok()?.split('/');
    if parts.next()? != hexadecimal(session.0) {
        return None;
    }
    Some(u64::from_str_radix(parts.next()?, 16).ok()? >> PLACE_BITS)
}

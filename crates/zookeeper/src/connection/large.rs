//! Builds the bodies of replies that take much memory or time.
//!
//! `reads` creates one of these futures, and the session polls it before it answers any later request. A future may
//! wait until the body fits the member's memory budget. A *scan*, which visits many znodes, runs on the pool of reader
//! threads, so that the other connections of this thread still get their pings answered.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::Poll,
};

use bytes::Bytes;
use conclave_state::{
    memory::{Pool, attach},
    znode::{Node, SessionId, Tree},
};

use super::query::{ClientView, Query};
use crate::{
    Close, Frontend,
    codec::{Projection, Writer},
    lock,
    memory::Body,
};

/// A smaller reply is encoded at once.
pub(super) const LARGE_BYTES: usize = 32 << 10;
/// A small `multiRead` can name one large node many times.
const MAX_MULTI_READ_BYTES: usize = 64 << 20;
/// A longer `multiRead` counts as a scan.
const MAX_INLINE_READS: usize = 128;

/// Builds the reply to a read of one znode. `projection` is the part that is read, such as its data or its children.
/// Connections that read the same part of the same version share one body.
pub(super) async fn node(
    frontend: Arc<Frontend>,
    view: ClientView,
    projection: Projection,
    path: String,
    node: Node,
) -> Result<Bytes, Close> {
    let bytes = Query::new(projection, &path).result_bytes(&node);
    let key = (projection, path);
    let body = match projection {
        // This body is not shared, because the count can change while the Stat stays the same.
        Projection::DescendantCount => Body::new(frontend.services.memory.empty(Pool::Replies)),
        _ => frontend.bodies.get(&key, node.stat(), bytes).await,
    };

    let (_, path) = key;
    let target = body.clone();
    let encode = move || {
        target.encode(|buffer| {
            view.encode(&mut Writer(buffer), Query::new(projection, &path), &node);
        });
    };
    // Data takes one lookup. Children and descendants take a scan.
    if projection == Projection::Data {
        encode();
    } else if !body.is_encoded() {
        scan(&frontend, encode).await;
    }
    Ok(Bytes::from_owner(body))
}

/// Builds the reply to a `multiRead`. Fails if the reply could never fit in memory, or needs too many ACL entries.
pub(super) async fn multi(
    frontend: Arc<Frontend>,
    view: ClientView,
    reads: Vec<(Projection, String)>,
) -> Result<Bytes, Close> {
    let is_short = reads.len() <= MAX_INLINE_READS;
    let encode = Arc::new(move |mut results: Vec<u8>, max_bytes| {
        view.encode_multi(&mut Writer(&mut results), &reads, max_bytes).map(|bytes| (bytes, results))
    });

    // The first pass gives the size, and the reply too if it is small. A large one is encoded again once it has memory.
    let (bytes, results) = if is_short {
        encode(Vec::new(), LARGE_BYTES)?
    } else {
        let encode = Arc::clone(&encode);
        scan(&frontend, move || encode(Vec::new(), LARGE_BYTES)).await?
    };
    if bytes <= LARGE_BYTES {
        return Ok(results.into());
    }
    drop(results);
    if bytes > MAX_MULTI_READ_BYTES.min(frontend.services.memory.largest(Pool::Replies)) {
        return Err(Close::Limit("the size limit of a multiRead reply"));
    }

    let charge = frontend.bodies.memory.reserve(bytes).await;
    let (_, results) = scan(&frontend, move || encode(Vec::with_capacity(bytes), bytes)).await?;
    Ok(attach(results.into(), charge))
}

/// Builds the reply to `getEphemerals`: the session's ephemeral znodes whose paths start with `prefix`.
pub(super) async fn ephemerals(
    frontend: Arc<Frontend>,
    tree: Arc<Tree>,
    session: SessionId,
    prefix: String,
) -> Result<Bytes, Close> {
    let encode = move || {
        let mut paths = tree.ephemerals(session);
        paths.retain(|path| matches!(prefix.trim(), "" | "/") || path.starts_with(&prefix));
        let mut body = Vec::new();
        Writer(&mut body).list(&paths, |out, path| out.string(path));
        body
    };
    let body = scan(&frontend, encode).await;

    // Only the scan reveals the size.
    let charge = frontend.services.memory.force(Pool::Replies, body.len());
    Ok(attach(body.into(), charge))
}

/// Runs `work` on the pool. If its queue is full, this tries again at the connection's next poll.
async fn scan<T: Send + 'static>(frontend: &Frontend, work: impl Fn() -> T + Send + Sync + 'static) -> T {
    let Some(readers) = &frontend.services.readers else { return work() };
    let work = Arc::new(work);
    let result = Arc::new(Mutex::new(None));
    loop {
        let work = Arc::clone(&work);
        let slot = Arc::clone(&result);
        readers(Box::new(move || *lock(&slot) = Some(work()))).await;
        let finished = lock(&result).take();
        if let Some(value) = finished {
            return value;
        }

        // The pool dropped the job. Pause for one poll, without a waker: a session with a large read is polled on a timer.
        let mut has_paused = false;
        poll_fn(|_| if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

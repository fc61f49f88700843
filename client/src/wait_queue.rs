//! Joins and leaves a lock's wait queue, through Conclave's lock service (which wakes one waiter at a time) or plain
//! etcd requests.
//!
//! Both use the waiter keys `NAME/SESSION/PLACE[/shared]`, ordered by creation, and share the queue with etcd's own
//! lock clients.

use std::time::Duration;

use bytes::Bytes;
use conclave_proto::{
    conclave::v1::{AcquireRequest, AcquireResponse, ReleaseRequest, ReleaseResponse},
    etcdserverpb::{
        PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::CompareResult,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
    mvccpb::event::EventType,
};
use tokio::{sync::oneshot, time::Instant};

use crate::{Error, Keys, Session, call::Repeat, txn};

pub(crate) const ACQUIRE: &str = "/conclave.v1.Lock/Acquire";
/// Waiting for a lock ends with the session, not at a deadline.
const NO_DEADLINE: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);
/// Suffix of a reader's key.
const SHARED: &[u8] = b"/shared";

/// How a lock is shared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Share {
    /// At most this many holders.
    With(u32),
    /// All readers queued since the last exclusive waiter.
    Readers,
}

/// A lock request.
pub(crate) struct LockOptions<'a> {
    pub(crate) name: &'a str,
    /// Waiter ID within the session. A retry with the same ID refers to the same key.
    pub(crate) waiter_id: u64,
    pub(crate) share: Share,
    /// Fail instead of waiting.
    pub(crate) now: bool,
    pub(crate) value: Bytes,
    /// Waiter keys of this session to release first.
    pub(crate) releases: Vec<ReleaseRequest>,
}

impl LockOptions<'_> {
    pub(crate) fn key(&self, session: &Session) -> Bytes {
        let suffix = if self.share == Share::Readers { "/shared" } else { "" };
        Bytes::from(format!("{}/{:x}/{:x}{suffix}", self.name, session.id(), self.waiter_id))
    }
}

/// Waits for the lock and returns its fencing token. Sets `retried` if an abandoned attempt may still reach a member.
pub(crate) async fn enter(session: &Session, options: LockOptions<'_>, retried: &mut bool) -> Result<i64, Error> {
    if session.is_plain() {
        return acquire_on_etcd(session, options, retried).await;
    }
    let request = AcquireRequest {
        name: Bytes::from(options.name.to_owned()),
        session: session.id(),
        place: options.waiter_id,
        value: options.value,
        holders: if let Share::With(holders) = options.share { holders } else { 0 },
        shared: options.share == Share::Readers,
        now: options.now,
        left: options.releases,
    };
    let until = Instant::now() + NO_DEADLINE;
    let response: AcquireResponse =
        session.client().call_counted(ACQUIRE, Repeat::Yes, request, until, retried).await?;
    Ok(response.token)
}

/// Releases a waiter key. Returns false if it was already gone.
pub(crate) async fn leave(session: &Session, pending_release: ReleaseRequest) -> Result<bool, Error> {
    let client = session.client();
    if !session.is_plain() {
        let (until, mut retried) = (Instant::now() + client.options().deadline, false);
        let was_held =
            session.state() == crate::State::Alive && session.waiter_ids().held.contains_key(&pending_release.token);
        let response: ReleaseResponse =
            client.call_counted("/conclave.v1.Lock/Release", Repeat::Yes, pending_release, until, &mut retried).await?;
        // An attempt whose response was lost may have deleted the key.
        return Ok(response.released || (retried && was_held));
    }
    let ReleaseRequest { key, token, .. } = pending_release;
    let result = if token == 0 { CompareResult::Greater } else { CompareResult::Equal };
    let compare = vec![txn::created(&key, result, token)];
    let release = TxnRequest { compare, success: vec![txn::delete(Keys::one(key))], failure: Vec::new() };
    // Safe to retry: the key is never reused.
    Ok(client.txn_with_retry(release).await?.succeeded)
}

/// Acquires the lock like etcd's `concurrency` package: each waiter watches its predecessor.
async fn acquire_on_etcd(session: &Session, options: LockOptions<'_>, retried: &mut bool) -> Result<i64, Error> {
    // Let a guard that was just dropped release its key first.
    tokio::task::yield_now().await;
    let (client, key) = (session.client(), options.key(session));
    let put = PutRequest { key: key.clone(), value: options.value.clone(), lease: session.id(), ..Default::default() };
    let enter = TxnRequest {
        compare: vec![txn::created(&key, CompareResult::Equal, 0)],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: vec![txn::read(Keys::one(key.clone()))],
    };
    // Use a task, so that cancellation cannot orphan the key.
    let (sender, receiver) = oneshot::channel();
    let (of, waiter_key) = (session.clone(), key.clone());
    tokio::spawn(async move {
        let (until, mut retried) = (Instant::now() + of.client().options().deadline, false);
        let entered = of.client().call_counted("/etcdserverpb.KV/Txn", Repeat::Yes, enter, until, &mut retried).await;
        if let Err((Ok(_), _)) = sender.send((entered, retried)) {
            let _ = leave(&of, ReleaseRequest { key: waiter_key, ..Default::default() }).await;
        }
    });
    let entered: Result<TxnResponse, Error>;
    (entered, *retried) = receiver.await.map_err(|_| Error::SessionLost)?;
    let entered = entered?;
    let revision = entered.header.unwrap_or_default().revision;
    let token = txn::found(entered).first().map_or(revision, |kv| kv.create_revision);
    loop {
        let (before, revision) = before(session, options.name, token).await?;
        let Some(keys) = blocking(&before, options.share, options.name) else { return Ok(token) };
        if options.now {
            return Err(Error::Held);
        }
        let mut watcher = client.watch(keys, revision + 1);
        while !watcher.next().await?.events.iter().any(|event| event.r#type() == EventType::Delete) {}
    }
}

/// Returns the waiter keys older than `token`, oldest first, and the revision of the read.
async fn before(session: &Session, name: &str, token: i64) -> Result<(Vec<Bytes>, i64), Error> {
    let Keys { key, end } = Keys::prefix(format!("{name}/"));
    let request = RangeRequest {
        key,
        range_end: end,
        keys_only: true,
        max_create_revision: token,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    };
    let mut response = session.client().range(request).await?;
    // A waiter whose own key is gone must not be granted the lock.
    response.kvs.pop_if(|own| own.create_revision == token).ok_or(Error::SessionLost)?;
    let keys = response.kvs.into_iter().map(|kv| kv.key).collect();
    Ok((keys, response.header.unwrap_or_default().revision))
}

/// Returns the keys to watch for a deletion, or `None` if the lock is available.
fn blocking(before: &[Bytes], share: Share, name: &str) -> Option<Keys> {
    match share {
        Share::Readers => before.iter().rfind(|key| !key.ends_with(SHARED)).cloned().map(Keys::one),
        Share::With(1) => before.last().cloned().map(Keys::one),
        Share::With(holders) => (before.len() >= holders as usize).then(|| Keys::prefix(format!("{name}/"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_watches_only_the_keys_that_block_it() {
        let line = ["l/1/a", "l/2/b/shared", "l/3/c", "l/4/d/shared", "l/5/e/shared"].map(Bytes::from);
        let waits =
            |before: usize, share| blocking(&line[..before], share, "l").map(|keys| (keys.key, keys.end.is_empty()));
        assert_eq!(waits(0, Share::With(1)), None);
        assert_eq!(waits(2, Share::With(1)), Some((line[1].clone(), true)), "a writer waits for readers too");
        assert_eq!(waits(5, Share::Readers), Some((line[2].clone(), true)), "a reader only for writers");
        assert_eq!(waits(2, Share::With(3)), None);
        assert_eq!(waits(3, Share::With(3)), Some((Bytes::from("l/"), false)), "any of them");
    }
}

//! The interface through which recipes access transactions, watches, time and randomness.
//!
//! A *recipe* is a coordination tool that this library builds from keys, such as a queue or latch.
//!
//! *Invariants*
//!
//! - Recipes use no socket, clock, task or runtime directly, so the simulator runs them unchanged on one thread
//!   (`docs/internals/decisions/cluster.md`).
//! - Each write is conditional on the state that it was based on, so a delayed write is harmless.
//! - No recipe relies on a read inside a write. The server answers a retry of an applied write without executing it,
//!   and that response has no values.
//!
//! Applications can ignore this module and pass a [`Client`] and a [`Session`].

mod idempotency;
mod nesting;
mod prefix;
mod reserve;

use std::{
    pin::Pin,
    time::{Duration, SystemTime},
};

use conclave_proto::etcdserverpb::{RequestOp, TxnRequest, TxnResponse};
pub(crate) use idempotency::IdempotencyKeys;
pub(crate) use nesting::Layout;
pub(crate) use prefix::{Attempts, KeyPrefix, check_name, decode, decode_settings, encode, millis, require};
pub(crate) use reserve::is_prefix_full;
use tokio::{sync::oneshot, time::Instant};

use crate::{Backoff, Bytes, Client, Error, KeyValue, Keys, Session, State, call::Repeat, clock, txn};

/// Maximum jobs, records or shards per request: half the servers' default operation limit.
pub const MAX_BATCH: usize = 64;
/// Maximum total size of a batch. Servers accept 1.5 MiB by default.
pub const MAX_BATCH_BYTES: usize = 1 << 20;

/// The return type of this crate's async trait methods: `Box::pin(async move { … })`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The storage, clock and randomness that recipes use.
pub trait Store: Send + Sync + 'static {
    /// Linearizable reads, all of one revision.
    fn read(&self, reads: Vec<RequestOp>) -> BoxFuture<'_, Result<TxnResponse, Error>>;
    /// Applies a write at most once. After any error but [`Error::Refused`], it may have been or may still be
    /// applied.
    fn write(&self, request: TxnRequest) -> BoxFuture<'_, Result<TxnResponse, Error>>;
    /// Sends a write in the background, without reporting its outcome. It is for releasing keys that are attached to a
    /// lease: if the write fails, they still end with the lease.
    fn give_back(&self, request: TxnRequest);
    /// Completes when a key changes after revision `after`. May wake spuriously.
    fn changed(&self, keys: Keys, after: i64) -> BoxFuture<'_, Result<(), Error>>;
    fn pause(&self, ms: u64) -> BoxFuture<'_, ()>;
    /// Monotonic time that includes suspends, comparable only within a process. Safety depends only on this clock.
    fn steady_ms(&self) -> u64;
    /// Unix time on this machine.
    fn wall_ms(&self) -> u64;
    fn random(&self) -> u64;
    /// Runs `task` even while the application blocks. Recipes use it only to notice sooner that a key was deleted by
    /// force, so a store without threads may drop it.
    fn run_in_background(&self, task: BoxFuture<'static, ()>) {
        drop(task);
    }
}

/// The parts of a [`Session`] that recipes need.
pub trait Lease: Send + Sync + 'static {
    fn id(&self) -> i64;
    fn state(&self) -> State;
    /// Completes when the session may have expired, so that other clients may hold its locks.
    fn unprotected(&self) -> BoxFuture<'_, ()>;
    /// Completes when the session ends.
    fn ended(&self) -> BoxFuture<'_, ()>;
}

/// How often `give_back` tries its write. Each attempt lasts up to the call deadline, so if all fail, the session has
/// probably expired and released the state anyway.
const RELEASE_ATTEMPTS: usize = 100;

impl Store for Client {
    fn read(&self, success: Vec<RequestOp>) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        Box::pin(self.txn_with_retry(TxnRequest { success, ..Default::default() }))
    }

    fn write(&self, request: TxnRequest) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        Box::pin(async move {
            const PATH: &str = "/etcdserverpb.KV/Txn";
            let until = Instant::now() + self.options().deadline;
            let mut retried = false;
            match self.call_noting_retry(PATH, Repeat::IfDeduplicated, request, until, None, &mut retried).await {
                // The refusal answers only the last attempt. An earlier one may still be on its way.
                Err(Error::Refused { text, .. }) if retried => Err(Error::Unknown(text)),
                outcome => outcome,
            }
        })
    }

    fn give_back(&self, request: TxnRequest) {
        let client = self.clone();
        self.background().spawn(async move {
            let mut backoff = Backoff::default();
            for attempt in 1..=RELEASE_ATTEMPTS {
                match client.txn_with_retry(request.clone()).await {
                    Ok(_) | Err(Error::SessionLost) => return,
                    Err(error) if attempt < RELEASE_ATTEMPTS && client.should_retry(&error) => backoff.wait().await,
                    Err(error) => {
                        tracing::warn!(%error, "cannot release a key; it stays until its session ends");
                        return;
                    }
                }
            }
        });
    }

    fn changed(&self, keys: Keys, after: i64) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            match self.watch(keys, after + 1).next().await {
                // A compaction may have hidden a change, and a spurious wake-up is allowed.
                Ok(_) | Err(Error::Compacted) => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    fn pause(&self, ms: u64) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(Duration::from_millis(ms)))
    }

    fn steady_ms(&self) -> u64 {
        clock::now_ms()
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::UNIX_EPOCH.elapsed().map_or(0, millis)
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn run_in_background(&self, task: BoxFuture<'static, ()>) {
        self.background().spawn(task);
    }
}

impl Lease for Session {
    fn id(&self) -> i64 {
        self.id()
    }

    fn state(&self) -> State {
        self.state()
    }

    fn unprotected(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.unprotected())
    }

    fn ended(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.ended())
    }
}

/// Runs `work`, or cancels it and returns `None` if `end` completes first.
pub(crate) async fn cancel_on<T>(end: impl Future, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        _ = end => None,
        done = work => Some(done),
    }
}

/// Waits until one of two futures completes, and cancels the other.
pub(crate) async fn either(first: impl Future, second: impl Future) {
    tokio::select! {
        biased;
        _ = first => {}
        _ = second => {}
    }
}

/// Waits while the session is unprotected, because work that started then would be cancelled at once.
pub(crate) async fn until_protected(store: &dyn Store, lease: &dyn Lease) -> Result<(), Error> {
    const CHECK_INTERVAL_MS: u64 = 50;

    loop {
        match lease.state() {
            State::Alive => return Ok(()),
            State::InJeopardy => store.pause(CHECK_INTERVAL_MS).await,
            State::Lost => return Err(Error::SessionLost),
        }
    }
}

/// A task of [`Store::run_in_background`], which ends when this is dropped.
pub(crate) struct BackgroundTask {
    _cancel_on_drop: oneshot::Sender<()>,
}

impl BackgroundTask {
    pub(crate) fn start(store: &dyn Store, task: impl Future<Output = ()> + Send + 'static) -> Self {
        let (cancel_on_drop, dropped) = oneshot::channel();
        store.run_in_background(Box::pin(either(dropped, task)));
        Self { _cancel_on_drop: cancel_on_drop }
    }
}

/// Completes when a key is deleted, or `is_ours` no longer holds for it.
pub(crate) async fn until_lost(store: &dyn Store, key: Bytes, is_ours: impl Fn(&KeyValue) -> bool) {
    /// A watch on a hung member may just stay silent, whereas a read moves on to another member.
    const REREAD_MS: u64 = 5_000;

    until_found(store, Keys::one(key), REREAD_MS, move |kvs| !kvs.first().is_some_and(&is_ours)).await;
}

/// Reads `keys` after each change and every `reread_ms`, until `is_done` holds for them.
pub(crate) async fn until_found(store: &dyn Store, keys: Keys, reread_ms: u64, is_done: impl Fn(&[KeyValue]) -> bool) {
    /// The delay before the first read. A caller that holds the key for less time than this causes no request.
    const START_MS: u64 = 50;
    const RETRY_MS: u64 = 500;

    store.pause(START_MS).await;
    loop {
        if let Ok(response) = store.read(vec![txn::read(keys.clone())]).await {
            let revision = response.header.unwrap_or_default().revision;
            if is_done(&txn::found(response)) {
                return;
            }
            let watched = cancel_on(store.pause(reread_ms), store.changed(keys.clone(), revision)).await;
            let has_watch_failed = matches!(watched, Some(Err(_)));
            if !has_watch_failed {
                continue;
            }
        }
        store.pause(RETRY_MS).await;
    }
}

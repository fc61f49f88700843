//! Lock acquisitions whose attempts are dropped, duplicated, delayed and cancelled.

use std::{
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_state::mvcc;
use conclave_wire::{
    conclave::v1::{AcquireRequest, ReleaseRequest, ReleaseResponse},
    etcdserverpb as pb,
    v3electionpb::CampaignRequest,
    v3lockpb::LockRequest,
};
use futures::FutureExt;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::{JoinHandle, spawn_local, yield_now};

use super::services::{Client, bytes, on_a_member};
use crate::wait_queue::acquire::MAX_WAITING;

const SESSIONS: i64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recipe {
    Mutex,
    /// As the Rust library calls it.
    MutexWithClientCleanup,
    Semaphore,
    /// Even sessions read.
    ReadWrite,
    EtcdLock,
    Campaign,
}

const SERVER_CLEANS_UP: [Recipe; 5] =
    [Recipe::Mutex, Recipe::Semaphore, Recipe::ReadWrite, Recipe::EtcdLock, Recipe::Campaign];

#[derive(Clone)]
struct Lock {
    client: Rc<Client>,
    recipe: Recipe,
    name: String,
}

async fn until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::yield_now();
        yield_now().await;
    }
}

async fn with_sessions(client: Client) -> Rc<Client> {
    for id in 1..=SESSIONS {
        let grant = pb::LeaseGrantRequest { ttl: 3_600, id };
        client.unary::<pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &grant).await.unwrap();
    }
    Rc::new(client)
}

impl Lock {
    fn new(client: &Rc<Client>, recipe: Recipe, seed: u64) -> Self {
        Self { client: Rc::clone(client), recipe, name: format!("{recipe:?}-{seed}") }
    }

    fn is_shared(&self, session: i64) -> bool {
        self.recipe == Recipe::ReadWrite && session % 2 == 0
    }

    fn permits(&self) -> u32 {
        if self.recipe == Recipe::Semaphore { 2 } else { 1 }
    }

    fn key(&self, session: i64) -> Bytes {
        let suffix = match self.recipe {
            Recipe::EtcdLock | Recipe::Campaign => "",
            _ if self.is_shared(session) => "/1/shared",
            _ => "/1",
        };
        format!("{}/{session}{suffix}", self.name).into()
    }

    fn token(&self, session: i64) -> Option<i64> {
        mvcc::get(&self.client.api.handle.read_view().view, &self.key(session)).map(|kv| kv.create_revision)
    }

    fn revision(&self) -> i64 {
        self.client.api.handle.read_view().position.revision.0
    }

    /// Returns whether the lock was granted.
    async fn attempt(self, session: i64) -> bool {
        let (name, lease) = (bytes(&self.name), session);
        let (path, request) = match self.recipe {
            Recipe::EtcdLock => ("/v3lockpb.Lock/Lock", LockRequest { name, lease }.encode_to_vec()),
            Recipe::Campaign => {
                ("/v3electionpb.Election/Campaign", CampaignRequest { name, lease, value: bytes("v") }.encode_to_vec())
            }
            _ => {
                let (holders, shared) = (self.permits(), self.is_shared(session));
                let request = AcquireRequest { name, session, place: 1, holders, shared, ..Default::default() };
                ("/conclave.v1.Lock/Acquire", request.encode_to_vec())
            }
        };
        let header = (self.recipe == Recipe::MutexWithClientCleanup).then_some(("conclave-lock-cleanup", "client"));
        self.client.raw(path, &request, header.as_slice()).await.next::<()>().await.is_some()
    }

    /// Delivers a request together with its cancellation, so that it is normally not even proposed.
    fn cancelled_attempt(&self, session: i64) {
        assert_eq!(self.clone().attempt(session).now_or_never(), None);
    }

    /// Repeats a holder's request, and cancels it between its write and its reply.
    async fn cancel_after_write(&self, session: i64) {
        for _ in 0..100 {
            let before = self.revision();
            let mut call = Box::pin(self.clone().attempt(session));
            assert_eq!((&mut call).now_or_never(), None);

            // The attempt shares this thread, so it cannot reply to a write that commits during a burst of checks.
            let is_written = |_| {
                std::thread::yield_now();
                self.revision() > before
            };
            until("the attempt writes its key", || (0..1_000).any(is_written)).await;
            let has_replied = self.running() == 0;
            drop(call);
            if !has_replied {
                return;
            }
        }
        panic!("{}: every attempt replied before it was cancelled", self.name);
    }

    /// Starts an attempt and waits until it has written its key.
    async fn enqueue(&self, session: i64) -> JoinHandle<bool> {
        let before = self.revision();
        let call = spawn_local(self.clone().attempt(session));
        until("the attempt writes its key", || self.revision() > before).await;
        call
    }

    async fn release(&self, session: i64, token: i64) -> bool {
        let request = ReleaseRequest { key: self.key(session), token, answered: true };
        self.client.unary::<ReleaseResponse>("/conclave.v1.Lock/Release", &request).await.unwrap().released
    }

    fn running(&self) -> usize {
        MAX_WAITING - self.client.api.waiter_permits.available_permits()
    }

    /// Takes every permit, so that session 4 has to wait.
    async fn fill(&self) {
        for session in 1..=self.permits() {
            assert!(self.clone().attempt(session.into()).await);
        }
    }
}

/// One seeded history. A request that was sent stays in the network, so it can arrive late, twice or never.
struct History {
    lock: Lock,
    calls: Vec<(i64, JoinHandle<bool>)>,
    /// Tokens by session.
    holders: BTreeMap<i64, i64>,
    last_exclusive_token: i64,
    grants: usize,
}

impl History {
    async fn step(&mut self, random: &mut ChaCha8Rng) {
        let session = random.random_range(1..=SESSIONS);
        match random.random_range(0..10) {
            0..=2 => self.calls.push((session, spawn_local(self.lock.clone().attempt(session)))),
            3 | 4 => self.lock.cancelled_attempt(session),
            // If the call has completed, this drops its reply.
            5 | 6 if !self.calls.is_empty() => self.calls.remove(random.random_range(0..self.calls.len())).1.abort(),
            7 | 8 => self.release(session).await,
            // A write that changes nothing lets the pending ones commit.
            _ => assert!(!self.lock.release(SESSIONS + 1, 0).await),
        }
        yield_now().await;
        if random.random_bool(0.7) {
            self.receive_replies().await;
        }
    }

    async fn release(&mut self, session: i64) {
        let Some(token) = self.holders.remove(&session) else { return };
        self.calls.extract_if(.., |(caller, _)| *caller == session).for_each(|(_, call)| call.abort());
        assert!(self.lock.release(session, token).await, "{}: session {session} lost its key", self.lock.name);
    }

    async fn receive_replies(&mut self) {
        let lock = &self.lock;
        let finished: Vec<_> = self.calls.extract_if(.., |(_, call)| call.is_finished()).collect();
        for (session, call) in finished {
            assert!(call.await.unwrap(), "{}: a live attempt of session {session} failed", lock.name);
            let token = lock.token(session).unwrap_or_else(|| panic!("{}: a granted key is gone", lock.name));
            if self.holders.contains_key(&session) {
                continue;
            }
            self.holders.insert(session, token);
            self.grants += 1;
            assert!(token > self.last_exclusive_token, "{}: the fencing token did not rise", lock.name);
            if lock.permits() == 1 && !lock.is_shared(session) {
                self.last_exclusive_token = token;
            }
        }
        for (session, token) in &self.holders {
            assert_eq!(lock.token(*session), Some(*token), "{}: session {session} lost its key", lock.name);
        }
        let all_read = self.holders.keys().all(|session| lock.is_shared(*session));
        assert!(all_read || self.holders.len() <= lock.permits() as usize, "{}: {:?}", lock.name, self.holders);
    }
}

#[test]
fn no_order_of_attempts_removes_a_granted_key() {
    on_a_member(|client| async move {
        let client = with_sessions(client).await;
        for recipe in SERVER_CLEANS_UP.into_iter().chain([Recipe::MutexWithClientCleanup]) {
            let mut grants = 0;
            for seed in 0..12 {
                let (lock, mut random) = (Lock::new(&client, recipe, seed), ChaCha8Rng::seed_from_u64(seed));
                let mut history =
                    History { lock, calls: Vec::new(), holders: BTreeMap::new(), last_exclusive_token: 0, grants: 0 };
                for _ in 0..80 {
                    history.step(&mut random).await;
                }
                history.calls.drain(..).for_each(|(_, call)| call.abort());
                until("all attempts end", || history.lock.running() == 0).await;
                history.receive_replies().await;
                grants += history.grants;
            }
            assert!(grants >= 6, "{recipe:?} was granted only {grants} times");
        }
    });
}

#[test]
fn a_late_cancelled_attempt_keeps_the_holders_key() {
    on_a_member(|client| async move {
        let client = with_sessions(client).await;
        for lock in SERVER_CLEANS_UP.map(|recipe| Lock::new(&client, recipe, 0)) {
            lock.fill().await;
            let token = lock.token(1).unwrap();
            lock.cancelled_attempt(1);
            until("the attempt ends", || lock.running() == 0).await;
            // etcd's services write nothing for a holder that asks the same member again.
            if !matches!(lock.recipe, Recipe::EtcdLock | Recipe::Campaign) {
                lock.cancel_after_write(1).await;
                until("the attempt ends", || lock.running() == 0).await;
            }
            assert!(lock.release(1, token).await, "{}: the holder lost its key", lock.name);
            lock.cancelled_attempt(1);
            until("the attempt ends", || lock.running() == 0).await;
            assert_eq!(lock.token(1), None, "{}: an attempt after the release left a key", lock.name);
        }
    });
}

#[test]
fn a_retry_keeps_its_position_until_it_is_cancelled() {
    on_a_member(|client| async move {
        let client = with_sessions(client).await;
        for lock in SERVER_CLEANS_UP.map(|recipe| Lock::new(&client, recipe, 0)) {
            lock.fill().await;
            let first = lock.enqueue(4).await;
            let position = lock.token(4);
            let retry = lock.enqueue(4).await;
            first.abort();
            until("the first attempt ends", || lock.running() == 1).await;
            assert_eq!(lock.token(4), position, "{}", lock.name);
            retry.abort();
            until("the retry ends", || lock.running() == 0).await;
            assert_eq!(lock.token(4), None, "{}", lock.name);
        }
    });
}

#[test]
fn a_waiter_survives_the_cleanup_of_a_late_attempt() {
    on_a_member(|client| async move {
        let client = with_sessions(client).await;
        for lock in SERVER_CLEANS_UP.map(|recipe| Lock::new(&client, recipe, 0)) {
            lock.fill().await;
            let waiter = lock.enqueue(4).await;
            lock.enqueue(4).await.abort();
            until("the late attempt ends", || lock.running() == 1).await;
            assert!(lock.release(1, 0).await);
            assert!(waiter.await.unwrap() && lock.token(4).is_some(), "{}", lock.name);
        }
    });
}

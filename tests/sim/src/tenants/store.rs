//! A simulated client and session for recipes. There are no wakers: every future is polled at each step.

use std::{
    collections::BTreeMap,
    future::{pending, poll_fn},
    sync::{Arc, Mutex, MutexGuard},
    task::Poll,
};

use conclave_client::{
    Error, Keys, State,
    store::{BoxFuture, Lease, Store},
};
use conclave_wire::etcdserverpb::{RequestOp, TxnRequest, TxnResponse};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{checker::RecipeChecker, locked};

/// Shorter than the server's timeout, so an abandoned request may still execute.
const DEADLINE_MS: u64 = 1_500;
pub(super) const MAX_CLOCK_OFFSET_MS: u64 = 3_000;

#[derive(Clone)]
pub(super) struct SimStore {
    session: i64,
    /// This client's clock offset.
    clock_offset_ms: u64,
    rng: Arc<Mutex<ChaCha8Rng>>,
    wire: Arc<Mutex<Wire>>,
    checker: Arc<Mutex<RecipeChecker>>,
}

#[derive(Default)]
struct Wire {
    now_ms: u64,
    safe_until_ms: u64,
    requests: Vec<(u64, TxnRequest)>,
    released: Vec<TxnRequest>,
    responses: BTreeMap<u64, Result<TxnResponse, Error>>,
}

fn until<'a, T>(mut check: impl FnMut() -> Option<T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(poll_fn(move |_| check().map_or(Poll::Pending, Poll::Ready)))
}

impl SimStore {
    pub(super) fn new(session: i64, seed: u64, checker: Arc<Mutex<RecipeChecker>>) -> Self {
        Self {
            session,
            clock_offset_ms: seed % MAX_CLOCK_OFFSET_MS,
            rng: Arc::new(ChaCha8Rng::seed_from_u64(seed).into()),
            wire: Arc::default(),
            checker,
        }
    }

    pub(super) fn checker(&self) -> MutexGuard<'_, RecipeChecker> {
        locked(&self.checker)
    }

    pub(super) fn tick(&self, now_ms: u64, safe_until_ms: Option<u64>) {
        let mut wire = locked(&self.wire);
        (wire.now_ms, wire.safe_until_ms) = (now_ms, safe_until_ms.unwrap_or(wire.safe_until_ms));
    }

    pub(super) fn requests(&self) -> Vec<(u64, TxnRequest)> {
        std::mem::take(&mut locked(&self.wire).requests)
    }

    pub(super) fn respond(&self, call: u64, response: Result<TxnResponse, Error>) {
        locked(&self.wire).responses.entry(call).or_insert(response);
    }

    /// Sends release requests, like the real client's background tasks. Never returns.
    pub(super) async fn release_all(&self) {
        loop {
            let request = until(|| locked(&self.wire).released.pop()).await;
            while self.write(request.clone()).await.is_err_and(|error| error.is_transient()) {}
        }
    }
}

impl Store for SimStore {
    fn read(&self, success: Vec<RequestOp>) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        self.write(TxnRequest { success, ..Default::default() })
    }

    fn write(&self, request: TxnRequest) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        let (call, end_ms) = (self.random(), self.steady_ms() + DEADLINE_MS);
        locked(&self.wire).requests.push((call, request));
        until(move || {
            let response = locked(&self.wire).responses.remove(&call);
            response.or_else(|| (self.steady_ms() >= end_ms).then_some(Err(Error::Deadline)))
        })
    }

    fn give_back(&self, request: TxnRequest) {
        locked(&self.wire).released.push(request);
    }

    fn changed(&self, keys: Keys, after: i64) -> BoxFuture<'_, Result<(), Error>> {
        let mut observation = self.checker().changes.partition_point(|(revision, _)| *revision <= after);
        until(move || {
            let changes = &self.checker().changes;
            changes[std::mem::replace(&mut observation, changes.len())..]
                .iter()
                .any(|(_, key)| keys.contains(key))
                .then_some(Ok(()))
        })
    }

    fn pause(&self, ms: u64) -> BoxFuture<'_, ()> {
        let end_ms = self.steady_ms() + ms;
        until(move || (self.steady_ms() >= end_ms).then_some(()))
    }

    fn steady_ms(&self) -> u64 {
        locked(&self.wire).now_ms + self.clock_offset_ms
    }

    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + self.steady_ms()
    }

    fn random(&self) -> u64 {
        locked(&self.rng).random()
    }
}

impl Lease for SimStore {
    fn id(&self) -> i64 {
        self.session
    }

    fn state(&self) -> State {
        let wire = locked(&self.wire);
        if wire.now_ms < wire.safe_until_ms { State::Alive } else { State::InJeopardy }
    }

    fn unprotected(&self) -> BoxFuture<'_, ()> {
        until(|| (self.state() != State::Alive).then_some(()))
    }

    /// Never completes: the client learns of expiry only from rejections.
    fn ended(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }
}

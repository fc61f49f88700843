//! Counts a recipe's steps, one before and one after each store or participant call, and injects a fault at one of
//! them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
};

use conclave_client::{
    Client, Error, Keys,
    commit::{Participant, Sqlite, Stage},
    store::{BoxFuture, Store},
};
use conclave_wire::etcdserverpb::{RequestOp, TxnRequest, TxnResponse};
use serde_json::Value;
use tokio::sync::Notify;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The caller blocks until it is dropped or woken.
    #[default]
    Halts,
    /// The same, but cleanup on drop still runs.
    Pauses,
    /// The callee is unavailable from then on.
    CalleeDies,
}

#[derive(Clone, Default)]
pub(crate) struct Steps {
    at: Option<(u32, Fault)>,
    taken: Arc<AtomicU32>,
    pub(crate) halted: Arc<Notify>,
    pub(crate) wake: Arc<Notify>,
}

#[derive(Clone)]
pub(crate) struct Stepping<T> {
    pub(crate) inner: T,
    steps: Steps,
    is_gone: Arc<AtomicBool>,
}

impl Steps {
    pub(crate) fn with(fault: Fault, at: u32) -> Self {
        Self { at: Some((at, fault)), ..Self::default() }
    }

    pub(crate) fn wrap<T>(&self, inner: T) -> Stepping<T> {
        Stepping { inner, steps: self.clone(), is_gone: Arc::default() }
    }

    pub(crate) fn count(&self) -> u32 {
        self.taken.load(SeqCst)
    }

    /// Returns `None` if the work halted.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.halted.notified() => None,
        }
    }
}

impl<T> Stepping<T> {
    async fn step(&self) -> Option<()> {
        let now = self.steps.taken.fetch_add(1, SeqCst);
        match self.steps.at.filter(|(at, _)| *at == now) {
            Some((_, Fault::CalleeDies)) => self.is_gone.store(true, SeqCst),
            Some((_, Fault::Halts | Fault::Pauses)) => {
                self.steps.halted.notify_one();
                self.steps.wake.notified().await;
            }
            None => {}
        }
        (!self.is_gone.load(SeqCst)).then_some(())
    }

    pub(crate) async fn call<R, E: Clone>(&self, gone: E, call: impl Future<Output = Result<R, E>>) -> Result<R, E> {
        self.step().await.ok_or(gone.clone())?;
        let response = call.await;
        self.step().await.ok_or(gone).and(response)
    }
}

impl Participant for Stepping<Sqlite> {
    fn prepare<'a>(&'a self, id: &'a str, work: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.call("gone".to_owned(), self.inner.prepare(id, work)))
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        // Participants are notified concurrently. Yielding makes the steps before their calls consecutive.
        let advance = async move {
            tokio::task::yield_now().await;
            self.inner.advance(id, goal).await
        };
        Box::pin(self.call("gone".to_owned(), advance))
    }
}

impl Store for Stepping<Client> {
    fn read(&self, reads: Vec<RequestOp>) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        Box::pin(self.call(Error::Deadline, self.inner.read(reads)))
    }

    fn write(&self, request: TxnRequest) -> BoxFuture<'_, Result<TxnResponse, Error>> {
        Box::pin(self.call(Error::Deadline, self.inner.write(request)))
    }

    /// A crashed caller does no cleanup.
    fn give_back(&self, request: TxnRequest) {
        if matches!(self.steps.at, Some((_, Fault::Pauses))) {
            self.inner.give_back(request);
        }
    }

    fn changed(&self, keys: Keys, after: i64) -> BoxFuture<'_, Result<(), Error>> {
        self.inner.changed(keys, after)
    }

    fn pause(&self, ms: u64) -> BoxFuture<'_, ()> {
        self.inner.pause(ms)
    }

    fn steady_ms(&self) -> u64 {
        self.inner.steady_ms()
    }

    /// Time and randomness are fixed, so that written values are deterministic.
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000
    }

    fn random(&self) -> u64 {
        0xc0ffee
    }
}

//! Simulated services that run the client library's production recipes: queue, topic, assigner, two-phase commit, saga,
//! STM, scheduler and rate limiter.
//!
//! Each uses the session of a [holder](super::holders). It suffers pauses, lost responses and clock skew. When its
//! session is abandoned, it either dies at once or runs on for a while as if partitioned. The invariants are in
//! [`checker`].

mod checker;
mod commits;
mod pacing;
mod store;
mod work;

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Waker},
};

use conclave_client::Error;
use conclave_state::{error::Error as ServerError, state::Reply};
use conclave_wire::conclave::raft::v1::command::Kind;
use rand::RngExt;

use super::{
    clients::Requester,
    holders::GRACE_MS,
    observation::{Call, ClientResponse, Observation},
    schedule::Task,
    world::World,
};
use checker::RecipeChecker;
use store::SimStore;

/// Key prefix of all recipes.
pub(super) const KEYS: &str = "t/";
/// How long new work is generated. Limited, because it leaves keys that the checkers scan.
const BUSY_MS: u64 = 60_000;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Tenant {
    store: SimStore,
    work: Pin<Box<dyn Future<Output = ()>>>,
    paused_until_ms: u64,
    dies_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Tenants {
    /// Tenants by session ID.
    all: BTreeMap<i64, Tenant>,
    checker: Arc<Mutex<RecipeChecker>>,
}

impl Tenants {
    pub(super) fn observe(&self, observation: &Observation) {
        if let Observation::Decided(decided) = observation {
            let theirs = decided.changes.iter().filter(|change| change.kv.key.starts_with(KEYS.as_bytes()));
            theirs.for_each(|change| locked(&self.checker).apply(change));
        }
    }

    pub(super) fn are_done(&self) -> bool {
        locked(&self.checker).is_settled()
    }

    pub(super) fn is_paused(&self, session: i64, now_ms: u64) -> bool {
        self.all.get(&session).is_some_and(|tenant| now_ms < tenant.paused_until_ms)
    }
}

impl World {
    /// Polls every tenant that is not paused.
    pub(super) fn tenants(&mut self) {
        let (now_ms, later) = (self.true_ms(), self.rng.random_range(1_000..20_000));
        self.schedule.after(later, Task::Tenants);
        let is_busy = !self.healing && now_ms < BUSY_MS;
        locked(&self.tenants.checker).is_busy = is_busy;
        let promises: BTreeMap<_, _> = self.holders.iter().filter_map(super::holders::Holder::promise).collect();
        if !is_busy && self.tenants.are_done() {
            return self.tenants.all.clear();
        }
        for &session in promises.keys() {
            self.tenants.all.entry(session).or_insert_with(|| {
                let store = SimStore::new(session, self.rng.random(), Arc::clone(&self.tenants.checker));
                Tenant { work: Box::pin(work::all(store.clone())), store, paused_until_ms: 0, dies_ms: None }
            });
        }
        self.tenants.all.retain(|session, tenant| {
            tenant.store.tick(now_ms, promises.get(session).copied());
            if !promises.contains_key(session) && tenant.dies_ms.is_none() {
                tenant.dies_ms = Some(now_ms + if is_busy && self.rng.random() { 6_000 } else { 0 });
            }
            if is_busy && self.rng.random_ratio(1, 1_500) {
                tenant.paused_until_ms = now_ms + self.rng.random_range(0..5_000);
            } else if is_busy && tenant.paused_until_ms <= now_ms && self.rng.random_ratio(1, 600) {
                // Such a pause may interrupt the protection, but the session survives it.
                tenant.paused_until_ms = now_ms + self.rng.random_range(GRACE_MS / 2..GRACE_MS * 2);
            }
            tenant.dies_ms.is_none_or(|dies_ms| now_ms < dies_ms)
        });
        let awake = self.tenants.all.iter().filter(|(_, tenant)| tenant.paused_until_ms <= now_ms);
        for session in awake.map(|(session, _)| *session).collect::<Vec<_>>() {
            self.tenant(session);
        }
        locked(&self.tenants.checker).check_holders();
    }

    /// Sends the previous step's requests, then polls the tenant. The delay lets a pause fall between deciding and
    /// sending.
    fn tenant(&mut self, session: i64) {
        let (store, serving) = (self.tenants.all[&session].store.clone(), self.serving());
        for (call, request) in store.requests() {
            if serving.is_empty() {
                store.respond(call, Err(Error::Deadline));
                continue;
            }
            let (member, op) = (serving[self.rng.random_range(0..serving.len())], self.number());
            self.observe(&Observation::Called(op, Call::Write { unique: None }));
            self.propose_as(Requester::Tenant { session, call }, member, op, Kind::Txn(request));
            if !self.healing && self.rng.random_ratio(1, 100) {
                store.respond(call, Err(Error::Deadline));
            }
        }
        let work = self.tenants.all.get_mut(&session).expect("found above").work.as_mut();
        if work.poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            self.tenants.all.remove(&session);
            self.abandon_session(session);
        }
    }

    /// Delivers a response. `None` means an unknown outcome.
    pub(super) fn handle_tenant_response(&self, session: i64, call: u64, response: Option<&ClientResponse>) {
        let Some(tenant) = self.tenants.all.get(&session) else { return };
        let response = match response {
            Some(ClientResponse::Write { reply: Ok(Reply::Txn(response)), .. }) => Ok(response.clone()),
            Some(ClientResponse::Write { reply: Err(ServerError::LeaseNotFound), .. }) => Err(Error::SessionLost),
            Some(ClientResponse::Write { reply: Err(ServerError::Compacted), .. }) => Err(Error::Compacted),
            _ => Err(Error::Deadline),
        };
        tenant.store.respond(call, response);
    }

    /// Runs the final checks after the cluster has settled.
    pub(super) fn run_final_checks(&mut self) {
        let checker = locked(&self.tenants.checker);
        checker.check_end();
        self.counts.add(&checker.counts);
    }
}

//! Tests that a stuck transaction or saga delays no other, and that finished ones are kept as long as requested.
//!
//! A silent call never times out in these tests, so an operation that waits behind one hangs.

use std::{collections::BTreeSet, future::pending, sync::Arc, time::Duration};

use conclave_client::{
    Error, Keys, Session,
    commit::{Context, Participant, Saga, SagaOptions, Stage, Step, StepError, TwoPhase, TwoPhaseOptions},
    store::BoxFuture,
};
use futures::{FutureExt, future::join_all};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{
    Store, drive,
    steps::{Fault, Steps},
    with_timeout,
};

const NEVER: Duration = Duration::from_secs(3_600);
/// How many calls recovery makes at once to one participant or step.
const BOUND: usize = 64;
const BACKLOG: usize = 3 * BOUND;

#[derive(Clone, Copy, Default)]
enum Health {
    #[default]
    Up,
    Down,
    Silent,
    /// Fails the first call, and is silent afterwards.
    Fading,
}

/// A participant or step that records the IDs of its calls. Calls succeed for IDs that start with `healthy`.
struct Service {
    health: Health,
    calls: watch::Sender<Vec<String>>,
}

impl Service {
    fn new(health: Health) -> Arc<Self> {
        Arc::new(Self { health, calls: watch::Sender::default() })
    }

    async fn call(&self, id: &str) -> Result<(), String> {
        self.calls.send_modify(|calls| calls.push(id.to_owned()));
        match self.health {
            _ if id.contains("/healthy") => Ok(()),
            Health::Up => Ok(()),
            Health::Down => Err("refused".to_owned()),
            Health::Fading if self.count() == 1 => Err("refused".to_owned()),
            Health::Silent | Health::Fading => pending().await,
        }
    }

    fn count(&self) -> usize {
        self.calls.borrow().len()
    }

    /// Waits until it has been called for this many operations.
    async fn called_for(&self, operations: usize) {
        self.calls.subscribe().wait_for(|calls| BTreeSet::from_iter(calls).len() >= operations).await.unwrap();
    }
}

impl Participant for Service {
    fn prepare<'a>(&'a self, id: &'a str, _: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.call(id))
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(async move { self.call(id).await.map(|()| goal) })
    }
}

impl Step for Service {
    fn run<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        Box::pin(async { self.call(&context.key).await.map(|()| Value::Null).map_err(StepError::Passing) })
    }

    fn undo<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        Box::pin(async { self.call(&context.key).await.map_err(StepError::Final) })
    }
}

/// Returns a coordinator of the participants `a`, `b` and `c`.
async fn banks(store: &Store, three_phases: bool, services: [&Arc<Service>; 3]) -> TwoPhase {
    let options = TwoPhaseOptions { three_phases, patience: NEVER };
    let bare = TwoPhase::declare(&store.client, &format!("c-{three_phases}"), options).await.unwrap();
    ["a", "b", "c"].into_iter().zip(services).fold(bare, |banks, (name, service)| banks.with(name, service.clone()))
}

async fn saga(store: &Store, step: &Arc<Service>) -> Saga {
    let options = SagaOptions { attempts: 2, pause: Duration::ZERO, patience: NEVER };
    Saga::declare(&store.client, "s", options).await.unwrap().then("pay", step.clone())
}

fn between(first: &'static str, second: &'static str) -> [(&'static str, Value); 2] {
    [(first, Value::Null), (second, Value::Null)]
}

/// Stores a record as a crashed process of any release leaves it.
async fn abandon(store: &Store, key: String, record: Value) {
    store.client.put(key, record.to_string()).await.unwrap();
}

async fn until_finished(store: &Store, name: &str, id: &str) {
    while store.client.get(format!("{name}/key/{id}")).await.unwrap().is_none() {}
}

pub(crate) async fn a_failed_participant_stops_only_its_own_transactions(store: Store) {
    let session = store.long_session().await;
    let [up, down] = [Health::Up, Health::Down].map(Service::new);
    let during = banks(&store, false, [&up, &up, &down]).await;

    let mut logged = 0;
    loop {
        match during.run(&session, &logged.to_string(), &between("a", "c")).await {
            Ok(aborted) => assert!(aborted.waiting.contains_key("c") && logged < 100, "{logged}: {aborted:?}"),
            Err(error) => break assert!(matches!(error, Error::Full { most: 100 }), "{error}"),
        }
        logged += 1;
    }
    assert_eq!(TwoPhase::unfinished(&store.client, "c-false").await.unwrap().len(), 100);
    assert_eq!(during.run(&session, "0", &between("a", "c")).await.unwrap().stage, Stage::Aborted);

    // A silent participant holds many transactions before any of them is recorded as waiting.
    let undecided = json!({ "stage": "begun", "participants": ["b", "c"], "why": "", "waiting": {} });
    for hundred in 0..10 {
        join_all((0..100).map(|n| abandon(&store, format!("c-false/open/x{hundred}-{n}"), undecided.clone()))).await;
    }
    assert_eq!(during.run(&session, "other", &between("a", "b")).await.unwrap().stage, Stage::Committed);

    let after = banks(&store, false, [&up, &up, &up]).await;
    assert_eq!(after.recover(&session).await.unwrap().len(), 1_100);
    assert_eq!(during.run(&session, "again", &between("a", "c")).await.unwrap().stage, Stage::Aborted);
}

pub(crate) async fn a_silent_participant_delays_no_other_recovery(store: Store) {
    let session = store.long_session().await;
    for (three_phases, stage) in [(false, "committed"), (true, "precommitted")] {
        let name = format!("c-{three_phases}");
        let record = |participants: [&str; 2], waiting: Value| json!({ "stage": stage, "participants": participants, "why": "", "waiting": waiting });
        let blocked = record(["a", "b"], json!({ "a": "refused" }));
        join_all((0..BACKLOG).map(|n| abandon(&store, format!("{name}/open/{n}"), blocked.clone()))).await;
        abandon(&store, format!("{name}/open/other"), record(["b", "c"], json!({}))).await;

        let [silent, second, third] = [Health::Silent, Health::Up, Health::Up].map(Service::new);
        let coordinator = banks(&store, three_phases, [&silent, &second, &third]).await;
        drive(&mut [coordinator.recover(&session).map(drop).boxed_local()], async {
            until_finished(&store, &name, "other").await;
            // The healthy participant hears of every transaction, although the silent one comes first by name.
            second.called_for(BACKLOG + 1).await;
            assert_eq!(silent.count(), BOUND);

            // This one loses its owner during the pass, and needs the participant whose other calls hang.
            abandon(&store, format!("{name}/open/healthy"), record(["a", "c"], json!({}))).await;
            until_finished(&store, &name, "healthy").await;
        })
        .await;
    }
}

pub(crate) async fn blocked_sagas_delay_no_other_recovery(store: Store) {
    let session = store.long_session().await;
    let record = |failure: Value, attempts: u32, setback: &str| {
        json!({
            "steps": ["pay"], "input": null, "outputs": [], "to_undo": usize::from(!failure.is_null()),
            "failure": failure, "attempts": attempts, "setback": setback,
        })
    };
    let blocked = record(json!("pay: refused"), 0, "refused");
    let interrupted = |failure| record(failure, 1, "it did not come to an end");
    join_all((0..BACKLOG).map(|n| abandon(&store, format!("s/open/{n}"), blocked.clone()))).await;
    join_all((0..10).map(|n| abandon(&store, format!("s/open/a{n}"), interrupted(Value::Null)))).await;

    let step = Service::new(Health::Silent);
    let sagas = saga(&store, &step).await;
    let mut recovery = [sagas.recover(&session).map(drop).boxed_local()];
    drive(&mut recovery, async {
        step.called_for(BOUND + 10).await;
        for (id, failure) in [("healthy-run", Value::Null), ("healthy-undo", json!("pay: refused"))] {
            abandon(&store, format!("s/open/{id}"), interrupted(failure)).await;
            until_finished(&store, "s", id).await;
        }
    })
    .await;
    assert_eq!(step.count(), BOUND + 10 + 2);

    // A lost session ends the pass, and those that only waited have lost no attempt.
    session.clone().close().await;
    let [recovery] = recovery;
    with_timeout("the end of the recovery", recovery).await;
    let unfinished = Saga::unfinished(&store.client, "s").await.unwrap();
    assert_eq!(unfinished.iter().filter(|saga| saga.state.attempts == 0).count(), BACKLOG - BOUND);
}

/// Cancels a call after it has read the journal and before its claim has a response.
async fn cancel_a_claim(store: &Store, session: &Session) {
    let steps = Steps::with(Fault::Pauses, super::committing::BEGINNING);
    let saga = Saga::declare(&steps.wrap(store.client.clone()), "s", SagaOptions::default()).await.unwrap();
    let saga = saga.then("pay", Service::new(Health::Up));
    assert!(steps.run(saga.run(session, "cancelled", Value::Null)).await.is_none());

    let cancel_key = format!("s/void/{:x}", session.id());
    with_timeout("the cancellation", async { while store.client.get(cancel_key.clone()).await.unwrap().is_none() {} })
        .await;
}

pub(crate) async fn a_cancelled_call_fails_no_other(store: Store) {
    let session = store.long_session().await;
    let [up, silent] = [Health::Up, Health::Silent].map(Service::new);
    let stuck = saga(&store, &silent).await;

    let steps = Steps::with(Fault::Halts, super::committing::BEGINNING);
    let bystander = Saga::declare(&steps.wrap(store.client.clone()), "s", SagaOptions::default()).await.unwrap();
    let bystander = bystander.then("pay", up.clone());
    let mut run = Box::pin(bystander.run(&session, "bystander", Value::Null));
    assert!(steps.run(&mut run).await.is_none());
    cancel_a_claim(&store, &session).await;
    steps.wake.notify_one();
    assert_eq!((run.await.unwrap().failure, up.count()), (None, 1));

    // `Held` means that a call is running.
    drive(&mut [stuck.run(&session, "running", Value::Null).map(drop).boxed_local()], async {
        silent.called_for(1).await;
        assert!(matches!(stuck.run(&session, "running", Value::Null).await, Err(Error::Held)));
    })
    .await;

    // This store never sends a release, so the retry finds the owner key of the cancelled call.
    let options = SagaOptions { patience: NEVER, ..SagaOptions::default() };
    let impatient = Saga::declare(&Steps::default().wrap(store.client.clone()), "s", options).await.unwrap();
    let first = impatient.clone().then("pay", silent.clone());
    drive(&mut [first.run(&session, "retried", Value::Null).map(drop).boxed_local()], silent.called_for(2)).await;
    assert_eq!(impatient.then("pay", up).run(&session, "retried", Value::Null).await.unwrap().failure, None);
}

pub(crate) async fn a_running_step_is_shown_with_its_last_error(store: Store) {
    let session = store.long_session().await;
    for (health, calls, expected) in [
        (Health::Silent, 1, "id=1 driven=true done=0 setback= step=pay attempt=1\n"),
        (Health::Fading, 2, "id=2 driven=true done=0 setback=refused step=pay attempt=2\n"),
    ] {
        let step = Service::new(health);
        let sagas = saga(&store, &step).await;
        let shown = async {
            step.calls.subscribe().wait_for(|all| all.len() == calls).await.unwrap();
            store.ctl("sagas s").await.unwrap()
        };
        let id = calls.to_string();
        let shown = drive(&mut [sagas.run(&session, &id, Value::Null).map(drop).boxed_local()], shown).await;
        assert!(shown.ends_with(expected), "{shown}");
    }

    store.end(&session).await;
    let shown = store.ctl("sagas s").await.unwrap();
    assert!(shown.starts_with("id=1 driven=false done=0 setback=\"it did not come to an end\"\n"), "{shown}");
}

pub(crate) async fn a_new_retention_applies_to_later_outcomes(store: Store) {
    let session = store.long_session().await;
    let up = Service::new(Health::Up);
    let sagas = saga(&store, &up).await;
    let coordinator = banks(&store, false, [&up, &up, &up]).await;
    let run = async |sagas: &Saga, coordinator: &TwoPhase, id: &str| {
        sagas.run(&session, id, Value::Null).await.unwrap();
        coordinator.run(&session, id, &between("a", "b")).await.unwrap();
    };

    run(&sagas, &coordinator, "kept").await;
    let brief_sagas = sagas.clone().remember_for(Duration::ZERO);
    run(&brief_sagas, &coordinator.clone().remember_for(Duration::ZERO), "brief").await;

    // Later operations delete expired outcomes.
    let count = async |prefix: &'static str| store.client.list(&Keys::prefix(prefix)).await.unwrap().kvs.len();
    with_timeout("the expiry", async {
        let mut later = 0;
        while count("s/key/brief").await + count("c-false/key/brief").await > 0 {
            later += 1;
            run(&sagas, &coordinator, &later.to_string()).await;
        }
    })
    .await;
    assert_eq!(count("s/key/kept").await + count("c-false/key/kept").await, 2);
}

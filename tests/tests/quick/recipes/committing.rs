//! Tests two- and three-phase commit on real SQLite files, and sagas, with a fault at every step.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use conclave_client::{
    Error, Session,
    commit::{
        Context, Participant, Saga, SagaOptions, Sqlite, Stage, Step, StepError, Transaction, TwoPhase,
        TwoPhaseOptions, resolve_in_doubt,
    },
    store::BoxFuture,
};
use rusqlite::Connection;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    Store,
    steps::{Fault, Stepping, Steps},
    with_timeout,
};

const BANKS: [&str; 2] = ["east", "west"];
/// More than the west bank's balance.
const TOO_MUCH: i64 = 1_000_000;
/// The steps that precede writing the first record, writing the decision, and first notifying west.
pub(super) const BEGINNING: u32 = 4;
const DECIDING: u32 = 10;
const NOTIFYING_WEST: u32 = 13;

/// Reopens the files on each use, so that only persisted state survives.
struct Banks {
    store: Store,
    dir: TempDir,
    options: TwoPhaseOptions,
    recovery_session: Session,
}

impl Banks {
    async fn new(store: Store, three_phases: bool) -> Self {
        let options = TwoPhaseOptions { three_phases, patience: super::HANG_TIMEOUT };
        let banks =
            Self { recovery_session: store.long_session().await, store, dir: tempfile::tempdir().unwrap(), options };
        for bank in BANKS {
            banks.sql(bank).execute_batch("CREATE TABLE a (n CHECK (n >= 0)); INSERT INTO a VALUES (1000)").unwrap();
        }
        banks.coordinator(&Steps::default()).await.unwrap();
        banks
    }

    fn sql(&self, bank: &str) -> Connection {
        Connection::open(self.dir.path().join(bank)).unwrap()
    }

    fn open(&self, bank: &str) -> Sqlite {
        Sqlite::open(self.dir.path().join(bank)).unwrap()
    }

    async fn coordinator(&self, steps: &Steps) -> Result<TwoPhase, Error> {
        let bare = TwoPhase::declare(&steps.wrap(self.store.client.clone()), "c", self.options).await?;
        Ok(BANKS.iter().fold(bare, |banks, bank| banks.with(*bank, Arc::new(steps.wrap(self.open(bank))))))
    }

    async fn transfer(&self, steps: &Steps, session: &Session, id: &str, amount: i64) -> Result<Transaction, Error> {
        let add = |amount| json!([["UPDATE a SET n = n + ?", amount]]);
        self.coordinator(steps).await?.run(session, id, &[("east", add(amount)), ("west", add(-amount))]).await
    }

    /// Runs a transfer and then discards its coordinator.
    async fn run_with_fault(&self, steps: &Steps, id: &str) -> Option<Result<Transaction, Error>> {
        let session = self.store.long_session().await;
        let reported = steps.run(self.transfer(steps, &session, id, 1)).await;
        self.store.end(&session).await;
        reported
    }

    async fn recover(&self) -> Option<Result<Transaction, Error>> {
        Some(self.coordinator(&Steps::default()).await.unwrap().recover(&self.recovery_session).await.unwrap().pop()?.1)
    }

    /// Checks that nothing is lost, locked or unfinished, and returns east's balance.
    async fn settled(&self) -> i64 {
        assert!(TwoPhase::unfinished(&self.store.client, "c").await.unwrap().is_empty());
        let [east, west]: [i64; 2] =
            BANKS.map(|bank| self.sql(bank).query_row("UPDATE a SET n = n RETURNING n", [], |row| row.get(0)).unwrap());
        assert_eq!(east + west, 2_000);
        east
    }
}

/// Covers a coordinator that crashes or resumes after another took over, a crashed participant, and a failed store.
pub(crate) async fn a_commit_is_atomic_with_a_fault_at_each_step(store: Store) {
    let (mut banks, mut outcomes) = (Banks::new(store, false).await, BTreeMap::<_, u32>::new());
    for (three_phases, amount) in [(false, 1), (false, TOO_MUCH), (true, 1)] {
        banks.options.three_phases = three_phases;
        for (fault, wakes) in [(Fault::Halts, false), (Fault::Halts, true), (Fault::CalleeDies, false)] {
            for at in 0.. {
                let (steps, session) = (Steps::with(fault, at), banks.store.long_session().await);
                let (id, before) = (format!("{three_phases} {amount} {fault:?} {wakes} {at}"), banks.settled().await);
                let mut transfer = Box::pin(banks.transfer(&steps, &session, &id, amount));
                let mut reported = steps.run(&mut transfer).await;
                banks.store.end(&session).await;
                let recovered = banks.recover().await.transpose().unwrap();
                if reported.is_none() && wakes {
                    steps.wake.notify_one();
                    reported = Some(transfer.await);
                }
                let moved = banks.settled().await - before;
                for message in reported.and_then(Result::ok).into_iter().chain(recovered) {
                    assert_eq!(moved, if message.stage == Stage::Committed { amount } else { 0 }, "{id}");
                    assert_eq!(
                        banks.transfer(&Steps::default(), &banks.recovery_session, &id, 1).await.unwrap().stage,
                        message.stage
                    );
                }
                if steps.count() <= at {
                    break;
                }
                *outcomes.entry(moved).or_default() += 1;
            }
        }
    }
    println!("{} faults: {} all, {} none", outcomes.values().sum::<u32>(), outcomes[&1], outcomes[&0]);
    assert!(outcomes.len() == 2 && outcomes[&1] > 50 && outcomes[&0] > 50);
}

pub(crate) async fn a_recovery_may_crash_at_each_step(store: Store) {
    let banks = Banks::new(store, false).await;
    for (first, moved) in [(DECIDING, 0), (DECIDING + 1, 1)] {
        for at in 0.. {
            let (before, steps, session) =
                (banks.settled().await, Steps::with(Fault::Halts, at), banks.store.long_session().await);
            banks.run_with_fault(&Steps::with(Fault::Halts, first), &format!("{first} {at}")).await;
            let ended = steps.run(async { banks.coordinator(&steps).await?.recover(&session).await }).await;
            banks.store.end(&session).await;
            banks.recover().await.transpose().unwrap();
            assert_eq!(banks.settled().await - before, moved);
            if ended.is_some() {
                break;
            }
        }
    }
}

pub(crate) async fn a_blocked_transaction_is_reported(store: Store) {
    let banks = Banks::new(store, false).await;
    let whole = banks.coordinator(&Steps::default()).await.unwrap();
    assert!(matches!(whole.run(&banks.recovery_session, "0", &[("north", json!([]))]).await, Err(Error::NoSuch(_))));
    for work in
        [json!(7), json!([["COMMIT"]]), json!([["DELETE FROM a; COMMIT"]]), json!([["DELETE FROM a WHERE n = 5"]])]
    {
        let done = whole.run(&banks.recovery_session, &work.to_string(), &[("east", work.clone())]).await.unwrap();
        assert_eq!((done.stage, banks.settled().await), (Stage::Aborted, 1_000));
    }
    // Without the log, the outcome is unknown.
    assert!(matches!(
        banks.run_with_fault(&Steps::with(Fault::CalleeDies, DECIDING), "1").await,
        Some(Err(Error::Blocked { .. }))
    ));
    assert!(banks.sql("east").execute("DELETE FROM a", []).unwrap_err().to_string().contains("prepared transaction"));
    assert!(
        banks
            .transfer(&Steps::default(), &banks.recovery_session, "2", 1)
            .await
            .unwrap()
            .why
            .contains("locked for c/1@")
    );
    with_timeout("the recovery notification", whole.needs_recovery(&banks.recovery_session)).await.unwrap();
    assert_eq!(banks.recover().await.unwrap().unwrap().stage, Stage::Aborted);

    let reported = banks.run_with_fault(&Steps::with(Fault::CalleeDies, NOTIFYING_WEST), "3").await.unwrap().unwrap();
    assert!(reported.stage == Stage::Committed && reported.waiting.keys().eq(["west"]));
    assert!(banks.store.ctl("transactions c").await.unwrap().contains(r#"waiting={"west":"gone"}"#));
    banks.recover().await.unwrap().unwrap();
    assert_eq!(banks.settled().await, 1_001);
}

/// Runs on etcd, where the client abandons a write when its connection breaks.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_late_abandoned_begin_blocks_nothing() {
    let (banks, steps) =
        (Banks::new(Store::begin(super::Kind::Etcd).await, false).await, Steps::with(Fault::Pauses, BEGINNING));
    let mut transfer = Box::pin(banks.transfer(&steps, &banks.recovery_session, "late", 1));
    assert!(steps.run(&mut transfer).await.is_none());
    banks.store.link.delay_request();
    steps.wake.notify_one();
    assert!(matches!(transfer.await, Err(Error::Unknown(_))));
    let void = format!("c/void/{:x}", banks.recovery_session.id());
    with_timeout("cleanup", async { while banks.store.client.get(void.clone()).await.unwrap().is_none() {} }).await;
    banks.store.link.deliver_request().await;
    assert_eq!(banks.settled().await, 1_000);
}

pub(crate) async fn the_timeout_rule_is_safe_only_without_a_partition(store: Store) {
    let banks = Banks::new(store, true).await;
    let [east, west] = BANKS.map(|bank| banks.open(bank));
    for at in 0.. {
        if banks.run_with_fault(&Steps::with(Fault::Halts, at), &at.to_string()).await.is_some() {
            break;
        }
        if let Some(id) = east.in_doubt().await.unwrap().or(west.in_doubt().await.unwrap()) {
            let theirs = resolve_in_doubt(&id, &[&east, &west]).await.unwrap();
            assert_eq!(banks.recover().await.unwrap().unwrap().stage, theirs, "at {at}");
        }
        banks.recover().await;
        banks.settled().await;
    }
    banks.run_with_fault(&Steps::with(Fault::Halts, NOTIFYING_WEST), "apart").await;
    let id = east.in_doubt().await.unwrap().unwrap();
    east.advance(&id, Stage::Precommitted).await.unwrap();
    for (alone, stage) in [(&east as &dyn Participant, Stage::Committed), (&west, Stage::Aborted)] {
        assert_eq!(resolve_in_doubt(&id, &[alone]).await.unwrap(), stage);
    }
    assert!(matches!(banks.recover().await, Some(Err(Error::Split { participant, .. })) if participant == "west"));
}

/// A saga step that records its letter when run and the capital when undone. It fails if the input contains that
/// letter.
pub(crate) struct Letter(pub(crate) char, pub(crate) Arc<Mutex<Vec<char>>>);

impl Stepping<Letter> {
    async fn write(&self, letter: char, context: &Context<'_>) -> Result<(), StepError> {
        let written = async {
            self.inner.1.lock().unwrap().push(letter);
            if context.input.as_str().unwrap().contains(letter) { Err(StepError::Passing("no".into())) } else { Ok(()) }
        };
        self.call(StepError::Final("gone".into()), written).await
    }
}

impl Step for Stepping<Letter> {
    fn run<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        Box::pin(async { self.write(self.inner.0, context).await.map(|()| json!(context.outputs.len())) })
    }

    fn undo<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        Box::pin(self.write(self.inner.0.to_ascii_uppercase(), context))
    }
}

pub(crate) async fn a_saga_resumes_after_a_crash_at_each_step(store: Store) {
    let (written, recovery_session) = (Arc::<Mutex<Vec<char>>>::default(), store.long_session().await);
    let saga = async |steps: &Steps| {
        let options = SagaOptions { attempts: 2, pause: Duration::ZERO, ..Default::default() };
        let bare = Saga::declare(&steps.wrap(store.client.clone()), "s", options).await.unwrap();
        "abc"
            .chars()
            .fold(bare, |saga, letter| saga.then(letter, Arc::new(steps.wrap(Letter(letter, written.clone())))))
    };
    let whole = saga(&Steps::default()).await;
    for (fails, expected, outputs) in [("", "abc", json!([0, 1, 2])), ("c", "abcCBA", json!([0, 1]))] {
        for at in 0.. {
            let (steps, session, id) =
                (Steps::with(Fault::Halts, at), store.long_session().await, format!("{fails}{at}"));
            let ended = steps.run(async { saga(&steps).await.run(&session, &id, json!(fails)).await }).await;
            store.end(&session).await;
            whole.recover(&recovery_session).await.unwrap();
            assert!(Saga::unfinished(&store.client, "s").await.unwrap().is_empty());
            let record = whole.run(&recovery_session, &id, json!(fails)).await.unwrap();
            let mut letters = std::mem::take(&mut *written.lock().unwrap());
            letters.dedup();
            assert_eq!((&*String::from_iter(letters), &json!(record.outputs)), (expected, &outputs), "{id}");
            if ended.is_some() {
                break;
            }
        }
    }
    assert!(matches!(
        whole.run(&recovery_session, "large", json!("x".repeat(1 << 20))).await,
        Err(Error::TooLarge { .. })
    ));
    assert!(matches!(whole.run(&recovery_session, "stuck", json!("cB")).await, Err(Error::Blocked { .. })));
    assert_eq!(String::from_iter(&*written.lock().unwrap()), "abccCBB");
    assert_eq!(store.ctl("sagas s").await.unwrap(), "id=stuck driven=false done=2 failure=\"c: no\" setback=no\n");
}

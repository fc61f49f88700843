//! The workloads of two-phase commit and sagas. Each call and each recovery has its own settings.

use std::{sync::Arc, time::Duration};

use conclave_client::{
    Error,
    commit::{Context, Participant, Saga, SagaOptions, Stage, Step, StepError, TwoPhase, TwoPhaseOptions},
    store::{BoxFuture, Store},
};
use serde_json::Value;

use super::{
    store::SimStore,
    work::{make, random_delay, repeat_forever},
};

/// A slow participant or step that loses responses. Its number says which of an operation's two stages it changes.
struct Bank(SimStore, usize);

impl Bank {
    async fn change(&self, id: &str, change: impl Fn(&mut [Stage; 2])) -> Result<Stage, String> {
        random_delay(&self.0, 200).await;
        let mut checker = self.0.checker();
        let is_lost = checker.is_busy && self.0.random().is_multiple_of(10);
        let stages = checker.stages.entry(id.to_owned()).or_default();
        change(stages);
        if is_lost { Err("no response".to_owned()) } else { Ok(stages[self.1]) }
    }

    /// Moves to `stage`, unless an abort or undo came first.
    fn begin(&self, stages: &mut [Stage; 2], stage: Stage) {
        if stages[self.1] == Stage::Begun {
            stages[self.1] = stage;
        }
    }
}

impl Participant for Bank {
    fn prepare<'a>(&'a self, id: &'a str, _: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async {
            let stage = self.change(id, |stages| self.begin(stages, Stage::Prepared)).await?;
            (stage == Stage::Prepared).then_some(()).ok_or_else(|| "too late".to_owned())
        })
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(self.change(id, move |stages| stages[self.1] = stages[self.1].towards(goal)))
    }
}

fn saga_of<'a>(context: &'a Context<'_>) -> &'a str {
    context.key.rsplit_once('/').expect("the key ends with the step").0
}

impl Step for Bank {
    fn run<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        let run = move |stages: &mut [Stage; 2]| {
            assert!(self.1 == 0 || stages[0] != Stage::Begun, "T5 is broken: {} runs too early", context.key);
            self.begin(stages, Stage::Committed);
        };
        Box::pin(
            async move { self.change(saga_of(context), run).await.map(|_| Value::Null).map_err(StepError::Passing) },
        )
    }

    fn undo<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        let undo = move |stages: &mut [Stage; 2]| {
            assert!(self.1 == 1 || stages[1] != Stage::Committed, "T5 is broken: {} is undone too early", context.key);
            // A later step that never started counts as undone.
            stages[self.1..].fill(Stage::Aborted);
        };
        Box::pin(async move { self.change(saga_of(context), undo).await.map(drop).map_err(StepError::Passing) })
    }
}

/// Returns a timeout that some calls exceed while the tenants are busy.
fn call_timeout(store: &SimStore) -> Duration {
    let is_short = store.checker().is_busy && store.random().is_multiple_of(4);
    Duration::from_millis(if is_short { 150 } else { 10_000 })
}

async fn coordinator(store: &SimStore) -> Result<TwoPhase, Error> {
    let options = TwoPhaseOptions { three_phases: store.random().is_multiple_of(2), patience: call_timeout(store) };
    let banks = TwoPhase::declare(store, "t/commit", options).await?;
    // The checker expects each ID to run once, so no outcome may expire.
    let banks = banks.remember_for(Duration::from_secs(3_600 + store.random() % 3_600));
    Ok(banks.with("a", Arc::new(Bank(store.clone(), 0))).with("b", Arc::new(Bank(store.clone(), 1))))
}

pub(super) async fn transactions(store: &SimStore) -> Result<(), Error> {
    let runs = make(store, async |number| {
        let works = [("a", Value::Null), ("b", Value::Null)];
        let done = coordinator(store).await?.run(store, &number.to_string(), &works).await?;
        store.checker().outcomes.push((number.to_string(), done.stage));
        Ok(())
    });
    let recovers = repeat_forever(store, async || {
        let banks = coordinator(store).await?;
        banks.needs_recovery(store).await?;
        let all = banks.recover(store).await?;
        all.into_iter().try_for_each(|(_, outcome)| outcome.map(|_| store.checker().counts.commits_recovered += 1))
    });
    futures::try_join!(runs, recovers).map(drop)
}

async fn saga(store: &SimStore) -> Result<Saga, Error> {
    let options = SagaOptions {
        attempts: 1 + store.random() as u32 % 3,
        pause: Duration::from_millis(store.random() % 200),
        patience: call_timeout(store),
    };
    let saga = Saga::declare(store, "t/saga", options).await?;
    let saga = saga.remember_for(Duration::from_millis(store.random() % 20_000));
    Ok(saga.then("a", Arc::new(Bank(store.clone(), 0))).then("b", Arc::new(Bank(store.clone(), 1))))
}

pub(super) async fn sagas(store: &SimStore) -> Result<(), Error> {
    let runs = make(store, async |number| {
        let id = number.to_string();
        let record = saga(store).await?.run(store, &id, Value::Null).await?;

        // An ID whose outcome has expired may have run twice.
        let reported = [if record.failure.is_none() { Stage::Committed } else { Stage::Aborted }; 2];
        let is_true = store.checker().stages.iter().any(|(name, stages)| name.contains(&id) && *stages == reported);
        assert!(is_true, "T5 is broken: {id} is not {reported:?}");
        Ok(())
    });
    let recovers = repeat_forever(store, async || {
        let saga = saga(store).await?;
        saga.needs_recovery(store).await?;
        saga.recover(store).await?.into_iter().try_for_each(|(_, outcome)| match outcome {
            // Another process has finished it, and its outcome has expired.
            Err(Error::NoSuch(_)) => Ok(()),
            outcome => outcome.map(drop),
        })
    });
    futures::try_join!(runs, recovers).map(drop)
}

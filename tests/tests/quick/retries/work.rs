//! Recipes that distribute work. The client's session then ends, and the rival takes over.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use anyhow::{Result, ensure};
use conclave_client::{
    Client, Scheduler, Session,
    commit::{Context, Participant, Saga, SagaOptions, Stage, Step, StepError, TwoPhase, TwoPhaseOptions},
    placement::Assigner,
    queue::{Job, Length, Queue, QueueOptions},
    store::BoxFuture,
    topic::{Record, Topic, TopicOptions},
};
use serde_json::Value;

use super::{LIMIT, Run, applied_once, with_every_fault};

/// Does `work` as the client, with the fault, and then as the rival. Returns whether the client completed it.
async fn take_over(run: &Run, work: impl AsyncFn(&Client, &Session) -> Result<()>) -> Result<bool> {
    let (session, rival) = run.sessions().await?;
    let completed = run.with_fault(work(&run.client, &session)).await?;
    run.rival.revoke_lease(session.id()).await?;
    work(&run.rival, &rival).await?;
    run.proxy.flush().await;
    Ok(completed)
}

#[tokio::test]
async fn queue() -> Result<()> {
    with_every_fault(async |run| {
        let token = Cell::new(0);
        take_over(run, async |client, session| {
            let queue =
                Queue::declare(client, "q", QueueOptions { visibility_ms: 600_000, ..Default::default() }).await?;
            queue.put(&[Job::new("job").key("once")]).await?;
            for claim in queue.worker(session).try_claim(2).await? {
                ensure!(token.replace(claim.token()) < claim.token(), "the token did not rise");
                claim.extend().await?;
                claim.done_with(vec![("result".into(), "".into())]).await?;
            }
            Ok(())
        })
        .await?;
        ensure!(Queue::open(&run.rival, "q").await?.length().await? == Length::default(), "a job remains");
        applied_once(run.writes("result").await?, true)
    })
    .await
}

#[tokio::test]
async fn topic() -> Result<()> {
    with_every_fault(async |run| {
        let topic = Topic::declare(&run.rival, "t", TopicOptions { partitions: 1, ..Default::default() }).await?;
        let handled = Cell::new(0);
        let completed = take_over(run, async |client, session| {
            let topic = Topic::open(client, "t").await?;
            topic.append(0, &[Record::new("", "")]).await?;
            let mut consumer = topic.consumer(session, "g", "c").await?;
            let batch = consumer.poll(8).await?;
            ensure!(batch.offset <= handled.replace(batch.offset + batch.records.len() as u64), "a record was skipped");
            Ok(batch.commit().await?)
        })
        .await?;
        ensure!(topic.progress("g").await?[0].committed == Some(handled.get()), "the offset went back");
        applied_once(run.writes("t/record/").await? - 1, completed)
    })
    .await
}

#[tokio::test]
async fn assigner() -> Result<()> {
    with_every_fault(async |run| {
        Assigner::declare(&run.rival, "a", 1).await?;
        let token = Cell::new(0);
        take_over(run, async |client, session| {
            let mut member = Assigner::open(client, "a").await?.join(session, "worker", 1).await?;
            let shard = member.next().await?.gained.remove(0);
            ensure!(token.replace(shard.token()) < shard.token(), "the token did not rise");
            Ok(shard.put("fenced", shard.token().to_string()).await.map(drop)?)
        })
        .await?;
        ensure!(run.rival.get("fenced").await?.unwrap().value == token.get().to_string(), "a former owner wrote last");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn scheduler() -> Result<()> {
    with_every_fault(async |run| {
        // Makes a run due immediately.
        run.rival.put("c/last", r#"{"is_done":true,"time_s":0}"#).await?;
        let (schedule, time_s) = (Cell::new("0 0 1 1 *"), Cell::new(0));
        take_over(run, async |client, session| {
            let mut scheduler = Scheduler::join(client, session, "c", schedule.replace("* * * * * *").parse()?).await?;
            let due = scheduler.next().await?;
            ensure!(time_s.replace(due.time_s) < due.time_s, "a time ran twice");
            Ok(due.done().await?)
        })
        .await?;
        let last: Value = serde_json::from_slice(&run.rival.get("c/last").await?.unwrap().value)?;
        ensure!(last["time_s"] == time_s.get() && last["is_done"] == true, "{last}");
        Ok(())
    })
    .await
}

/// An external system that records the stage of each transaction or saga step.
#[derive(Default)]
struct Database(Mutex<BTreeMap<String, Stage>>);

impl Database {
    fn update(&self, id: &str, change: impl Fn(Stage) -> Stage) -> Stage {
        let mut stages = self.0.lock().unwrap();
        let stage = stages.entry(id.to_owned()).or_default();
        *stage = change(*stage);
        *stage
    }

    fn stages(&self) -> Vec<Stage> {
        self.0.lock().unwrap().values().copied().collect()
    }
}

impl Participant for Database {
    fn prepare<'a>(&'a self, id: &'a str, _: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        let stage = self.update(id, |stage| if stage == Stage::Begun { Stage::Prepared } else { stage });
        Box::pin(async move { (stage == Stage::Prepared).then_some(()).ok_or_else(|| "too late".to_owned()) })
    }

    fn advance<'a>(&'a self, id: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(async move { Ok(self.update(id, |stage| stage.towards(goal))) })
    }
}

impl Step for Database {
    fn run<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        self.update(&context.key, |_| Stage::Committed);
        Box::pin(async { Ok(Value::Null) })
    }

    fn undo<'a>(&'a self, context: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        self.update(&context.key, |_| Stage::Aborted);
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test]
async fn two_phase_commit() -> Result<()> {
    with_every_fault(async |run| {
        let ([a, b], outcome): ([Arc<Database>; 2], Cell<Stage>) = Default::default();
        let options = TwoPhaseOptions { patience: LIMIT, ..Default::default() };
        TwoPhase::declare(&run.rival, "c", options).await?;
        let completed = take_over(run, async |client, session| {
            let coordinator = TwoPhase::declare(client, "c", options).await?.with("a", a.clone()).with("b", b.clone());
            coordinator.recover(session).await?;
            outcome.set(coordinator.run(session, "id", &[("a", Value::Null), ("b", Value::Null)]).await?.stage);
            Ok(())
        })
        .await?;
        ensure!(outcome.get() == Stage::Committed || (outcome.get() == Stage::Aborted && !completed));
        ensure!(a.stages() == [outcome.get()] && b.stages() == a.stages(), "{:?} and {:?}", a.stages(), b.stages());
        ensure!(TwoPhase::unfinished(&run.rival, "c").await?.is_empty());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn saga() -> Result<()> {
    with_every_fault(async |run| {
        let (database, options) = (Arc::<Database>::default(), SagaOptions::default());
        Saga::declare(&run.rival, "s", options).await?;
        take_over(run, async |client, session| {
            let saga =
                Saga::declare(client, "s", options).await?.then("a", database.clone()).then("b", database.clone());
            saga.recover(session).await?;
            Ok(saga.run(session, "id", Value::Null).await.map(drop)?)
        })
        .await?;
        ensure!(database.stages() == [Stage::Committed; 2], "{:?}", database.stages());
        ensure!(Saga::unfinished(&run.rival, "s").await?.is_empty());
        Ok(())
    })
    .await
}

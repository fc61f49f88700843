//! Scenarios in which the application is disturbed in the middle of a recipe. Its session ends, and a rival takes over.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use anyhow::{Context as _, Result, bail, ensure};
use conclave_client::{
    Client, Code, Error,
    commit::{Context, Participant, Saga, SagaOptions, Stage, Step, StepError, TwoPhase, TwoPhaseOptions},
    placement::Assigner,
    queue::{Job, Length, Queue, QueueOptions},
    store::BoxFuture,
    topic::{Record, Topic, TopicOptions},
};
use conclave_tests::{
    client::{Endpoint, TIMEOUT, in_time},
    cluster::{Cluster, ELECTION_TIMEOUT},
    proxy::Proxy,
};
use serde_json::Value;
use tokio::sync::{Mutex, Notify};

use crate::locks::Contenders;

/// Attempts the rest of the application's work on the disturbed cluster, heals it, and ends the application's session.
async fn interrupt<T>(
    cluster: &mut Cluster,
    contenders: &Contenders,
    rest: impl Future<Output = Result<T, Error>>,
) -> Result<Option<T>> {
    cluster.disturb().await?;
    let outcome = cluster.attempt(rest).await?;
    cluster.heal().await?;
    contenders.expire(&contenders.app_session).await?;
    Ok(outcome)
}

pub(crate) async fn queue(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let queue =
        Queue::declare(&contenders.app, "queue", QueueOptions { visibility_ms: 600_000, ..Default::default() }).await?;
    queue.put(&["job-a", "job-b"].map(Job::new)).await?;
    let mut claims = queue.worker(&contenders.app_session).claim(2).await?;
    let abandoned = claims.pop().context("no claim")?;
    let attempted = claims.pop().context("only one claim")?;
    let rival = Queue::open(&contenders.rival, "queue").await?;
    ensure!(rival.worker(&contenders.rival_session).try_claim(2).await?.is_empty(), "a job has two claims");

    interrupt(cluster, &contenders, attempted.done_with(vec![("job-a".into(), "".into())])).await?;
    for claim in in_time("abandoned job", rival.worker(&contenders.rival_session).claim(2)).await?? {
        let result = (claim.body.clone(), "".into());
        claim.done_with(vec![result]).await?;
    }

    ensure!(abandoned.done_with(vec![("job-b".into(), "".into())]).await.is_err(), "a lost claim completed its job");
    for job in ["job-a", "job-b"] {
        let times = contenders.rival.get(job).await?.map_or(0, |kv| kv.version);
        ensure!(times == 1, "{job} was completed {times} times");
    }
    ensure!(queue.length().await? == Length::default(), "a job remains");
    Ok(())
}

pub(crate) async fn consumer_group(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let values = ["0", "1", "2", "3"];
    let topic = Topic::declare(&contenders.app, "topic", TopicOptions { partitions: 1, ..Default::default() }).await?;
    topic.append(0, &values.map(|value| Record::new("", value))).await?;
    let mut consumer = topic.consumer(&contenders.app_session, "group", "app").await?;
    let batch = in_time("first batch", consumer.poll(2)).await??;
    ensure!(batch.offset == 0 && batch.records.len() == 2, "the first batch is incomplete");

    let committed = interrupt(cluster, &contenders, batch.commit()).await?;
    let topic = Topic::open(&contenders.rival, "topic").await?;
    let mut successor = topic.consumer(&contenders.rival_session, "group", "rival").await?;
    let rest = in_time("next batch", successor.poll(9)).await??;
    ensure!(rest.offset == 2 || (rest.offset == 0 && committed.is_none()), "the group continues at {}", rest.offset);
    let received: Vec<_> = rest.records.iter().map(|record| record.value.clone()).collect();
    ensure!(received == values[rest.offset as usize..], "received {received:?}");
    Ok(())
}

pub(crate) async fn shards(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let mut owner =
        Assigner::declare(&contenders.app, "shards", 1).await?.join(&contenders.app_session, "app", 1).await?;
    let old = in_time("shard", owner.next()).await??.gained.pop().context("no shard")?;
    let mut rival =
        Assigner::open(&contenders.rival, "shards").await?.join(&contenders.rival_session, "rival", 1).await?;

    let take_over = async {
        let mut retries = tokio::time::interval(ELECTION_TIMEOUT);
        let new = loop {
            retries.tick().await;
            match rival.next().await {
                // NOSPACE refuses the rival's writes until the cluster is healed.
                Err(Error::Refused { code: Code::ResourceExhausted, .. }) => {}
                change => break change?.gained.pop().context("no shard")?,
            }
        };
        ensure!(old.put("shard-data", "stale").await.is_err() && new.token() > old.token(), "the shard has two owners");
        anyhow::Ok(new.put("shard-data", "rival").await?)
    };
    tokio::try_join!(interrupt(cluster, &contenders, old.put("shard-data", "app")), take_over)?;
    Ok(())
}

/// An external system that takes part in one transaction or saga.
#[derive(Default)]
struct Database {
    stage: Mutex<Stage>,
    called: Notify,
    rejects_steps: bool,
}

impl Database {
    async fn update(&self, change: impl Fn(Stage) -> Stage) -> Stage {
        let mut stage = self.stage.lock().await;
        *stage = change(*stage);
        self.called.notify_one();
        *stage
    }

    /// Polls `work` until it has called this database.
    async fn run_until_called<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<()> {
        tokio::select! {
            biased;
            () = self.called.notified() => Ok(()),
            outcome = work => bail!("the work ended early: {:?}", outcome.err()),
        }
    }
}

impl Participant for Database {
    fn prepare<'a>(&'a self, _: &'a str, _: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async {
            let stage = self.update(|stage| if stage == Stage::Begun { Stage::Prepared } else { stage }).await;
            tokio::task::yield_now().await;
            (stage == Stage::Prepared).then_some(()).ok_or_else(|| "too late".to_owned())
        })
    }

    fn advance<'a>(&'a self, _: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(async move { Ok(self.update(|stage| stage.towards(goal)).await) })
    }
}

impl Step for Database {
    fn run<'a>(&'a self, _: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        Box::pin(async {
            self.update(|_| Stage::Committed).await;
            tokio::task::yield_now().await;
            if self.rejects_steps { Err(StepError::Final("rejected".into())) } else { Ok(Value::Null) }
        })
    }

    fn undo<'a>(&'a self, _: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        Box::pin(async {
            self.update(|_| Stage::Aborted).await;
            Ok(())
        })
    }
}

pub(crate) async fn two_phase_commit(cluster: &mut Cluster) -> Result<()> {
    let contenders = Contenders::connect(cluster).await?;
    let [east, west]: [Arc<Database>; 2] = Default::default();
    let declare = async |client: &Client| {
        let bare =
            TwoPhase::declare(client, "commit", TwoPhaseOptions { patience: TIMEOUT, ..Default::default() }).await?;
        anyhow::Ok(bare.with("east", east.clone()).with("west", west.clone()))
    };
    let coordinator = declare(&contenders.app).await?;
    let work = [("east", Value::Null), ("west", Value::Null)];
    let mut transaction = Box::pin(coordinator.run(&contenders.app_session, "id", &work));
    east.run_until_called(&mut transaction).await?;

    let reported = interrupt(cluster, &contenders, transaction).await?;
    declare(&contenders.rival).await?.recover(&contenders.rival_session).await?;
    let stages = [*east.stage.lock().await, *west.stage.lock().await];
    ensure!(stages == [Stage::Committed; 2] || stages == [Stage::Aborted; 2], "{stages:?}");
    ensure!(reported.is_none_or(|reported| reported.stage == stages[0]), "the coordinator reported another outcome");
    Ok(())
}

pub(crate) async fn saga(cluster: &mut Cluster) -> Result<()> {
    for (name, expected) in [("completed", Stage::Committed), ("compensated", Stage::Aborted)] {
        let contenders = Contenders::connect(cluster).await?;
        let first = Arc::<Database>::default();
        let second = Arc::new(Database { rejects_steps: expected == Stage::Aborted, ..Database::default() });
        let declare = async |client: &Client| {
            let bare = Saga::declare(client, name, SagaOptions::default()).await?;
            anyhow::Ok(bare.then("first", first.clone()).then("second", second.clone()))
        };
        let saga = declare(&contenders.app).await?;
        let mut run = Box::pin(saga.run(&contenders.app_session, "id", Value::Null));
        first.run_until_called(&mut run).await?;

        interrupt(cluster, &contenders, run).await?;
        declare(&contenders.rival).await?.recover(&contenders.rival_session).await?;
        let stages = [*first.stage.lock().await, *second.stage.lock().await];
        ensure!(stages == [expected; 2], "the saga was not {name}: {stages:?}");
    }
    Ok(())
}

/// Adds to a counter over a connection that breaks in the middle of requests and responses.
pub(crate) async fn lost_messages(cluster: &mut Cluster) -> Result<()> {
    const CUTS: u64 = 6;
    let endpoint = cluster.app_endpoint(cluster.subject())?;
    let link = Proxy::start(1)?;
    link.set_target(endpoint.address.parse()?);
    let counter = Endpoint { address: link.address.to_string(), ..endpoint }.library_client().await?.counter("counter");
    link.faults.cut_one_in.store(15, SeqCst);

    cluster.disturb().await?;
    let is_acknowledged = cluster.attempt(counter.add(1)).await?.is_some();
    cluster.heal().await?;
    let mut added = 0;
    while link.faults.cuts.load(SeqCst) < CUTS {
        counter.add(10).await?;
        added += 10;
    }

    let total = counter.get().await?;
    ensure!(
        total == added + 1 || (total == added && !is_acknowledged),
        "the counter is {total} after adding 1 and {added}"
    );
    Ok(())
}

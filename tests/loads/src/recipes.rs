//! Calls of the client library's recipes.

use std::{cell::Cell, sync::Arc};

use anyhow::{Context as _, Result, bail, ensure};
use conclave_client::{
    Client, Config, ConfigOptions, Error, Isolation, Rate, RateLimiter, Session, SessionOptions, Stm,
    commit::{Context, Participant, Saga, SagaOptions, Stage, Step, StepError, TwoPhase, TwoPhaseOptions},
    placement::Assigner,
    queue::{Job, Length, Queue, QueueOptions},
    store::{BoxFuture, MAX_BATCH},
    topic::{Record, Topic, TopicOptions},
};
use futures::future::try_join_all;
use serde_json::Value;

use crate::{Options, on_request, value};

const JOB_BYTES: usize = 100;
const SHARDS: u32 = 64;

pub(crate) async fn run(options: &Options, session: &Session, client: &Client, recipe: &str, name: &str) -> Result<()> {
    match recipe.split('-').collect::<Vec<_>>()[..] {
        ["drain", workers, batch] => drain(options, name, workers.parse()?, batch.parse()?).await,
        ["queue"] => {
            let queue = Queue::declare(client, name, QueueOptions::default()).await?;
            let mut worker = queue.worker(session);
            on_request(async |_| {
                queue.put(&[Job::new(value())]).await?;
                Ok(queue.done(&worker.claim(1).await?).await?)
            })
            .await
        }
        ["topic"] => {
            let topic = Topic::declare(client, name, TopicOptions::default()).await?;
            let mut consumer = topic.consumer(session, "group", "consumer").await?;
            on_request(async |_| {
                topic.append(0, &[Record::new("", value())]).await?;
                Ok(consumer.poll(1).await?.commit().await?)
            })
            .await
        }
        ["assigner"] => {
            let assigner = Assigner::declare(client, name, SHARDS).await?;
            on_request(async |_| own_all_shards(client, &assigner).await).await
        }
        ["config"] => {
            let mut config = Config::open(client, name, ConfigOptions::new(0)).await?;
            on_request(async |turn| {
                config.write(&turn, &config.current()).await?;
                while *config.current().value != turn {
                    config.changed().await?;
                }
                Ok(())
            })
            .await
        }
        ["limiter"] => {
            let rate = Rate { permits: 1_000, per_ms: 1, burst: 1_000 };
            let limiter = RateLimiter::declare(client, name, rate).await?;
            on_request(async |_| Ok(limiter.acquire(1).await?)).await
        }
        ["saga"] => {
            let saga = Saga::declare(client, name, SagaOptions::default()).await?;
            let saga = saga.then("first", Arc::new(Agreeable)).then("second", Arc::new(Agreeable));
            on_request(async |turn| Ok(saga.run(session, &turn.to_string(), Value::Null).await.map(drop)?)).await
        }
        ["commit"] => {
            let commits = TwoPhase::declare(client, name, TwoPhaseOptions::default()).await?;
            let commits = commits.with("first", Arc::new(Agreeable)).with("second", Arc::new(Agreeable));
            let works = [("first", Value::Null), ("second", Value::Null)];
            on_request(async |turn| Ok(commits.run(session, &turn.to_string(), &works).await.map(drop)?)).await
        }
        _ => on_request(async |turn| call_once(client, session, recipe, name, turn).await).await,
    }
}

async fn call_once(client: &Client, session: &Session, recipe: &str, name: &str, turn: i64) -> Result<()> {
    match recipe {
        "counter" => ensure!(client.counter(name).add(1).await? == turn, "the total is wrong"),
        "sequence" => ensure!(client.sequence(name).next_gapless().await? == turn, "the number is wrong"),
        "barrier" => {
            let barrier = client.barrier(name);
            barrier.close().await?;
            futures::try_join!(barrier.wait(), barrier.open())?;
        }
        "double-barrier" => session.double_barrier(name, 1).enter().await?.leave().await?,
        "latch" => {
            let latch = client.latch(format!("{name}-{turn}"), 1);
            futures::try_join!(latch.wait(), latch.count_down("only"))?;
        }
        "stm" => {
            let copy = async |stm: &mut Stm| {
                let found = stm.get(crate::key(0)).await?;
                stm.put(name.to_owned(), found.clone().unwrap_or_default());
                Ok::<_, Error>(found)
            };
            Stm::run(client, Isolation::Serializable, copy).await?.context("a key is missing")?;
        }
        _ => bail!("there is no recipe {recipe}"),
    }
    Ok(())
}

async fn own_all_shards(client: &Client, assigner: &Assigner) -> Result<()> {
    let session = Session::begin(client, SessionOptions::default()).await?;
    let mut member = assigner.join(&session, "worker", 1).await?;
    while member.shards().count() < SHARDS as usize {
        member.next().await?;
    }
    session.close().await;
    Ok(())
}

/// Fills a queue. In the one call, workers with a connection each complete all its jobs.
async fn drain(options: &Options, name: &str, workers: usize, batch: usize) -> Result<()> {
    let producer = Queue::declare(&options.connect(0).await?, name, QueueOptions::default()).await?;
    for jobs in vec![Job::new(vec![b'x'; JOB_BYTES]); options.size].chunks(MAX_BATCH) {
        producer.put(jobs).await?;
    }
    let mut connections = Vec::new();
    for _ in 0..workers {
        let client = options.connect(0).await?;
        let session = Session::begin(&client, SessionOptions::default()).await?;
        connections.push((Queue::open(&client, name).await?, session));
    }

    let unclaimed = Cell::new(options.size);
    let work = async |(queue, session): &(Queue, Session)| {
        let mut worker = queue.worker(session);
        while let wanted @ 1.. = unclaimed.get().min(batch) {
            unclaimed.set(unclaimed.get() - wanted);
            let claims = worker.claim(wanted).await?;
            unclaimed.set(unclaimed.get() + wanted - claims.len());
            queue.done(&claims).await?;
        }
        anyhow::Ok(())
    };
    on_request(async |_| {
        try_join_all(connections.iter().map(work)).await?;
        ensure!(producer.length().await? == Length::default(), "jobs are left");
        Ok(())
    })
    .await
}

/// A step or participant that succeeds at once, so that only the coordination takes time.
struct Agreeable;

impl Step for Agreeable {
    fn run<'a>(&'a self, _: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        Box::pin(async { Ok(Value::Null) })
    }

    fn undo<'a>(&'a self, _: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        Box::pin(async { Ok(()) })
    }
}

impl Participant for Agreeable {
    fn prepare<'a>(&'a self, _: &'a str, _: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn advance<'a>(&'a self, _: &'a str, goal: Stage) -> BoxFuture<'a, Result<Stage, String>> {
        Box::pin(async move { Ok(goal) })
    }
}

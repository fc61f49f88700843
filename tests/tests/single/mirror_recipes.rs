//! `conclavectl mirror --finish` with recipes that keep their state in key versions and revisions.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use conclave_client::{
    Client, Config, ConfigOptions, Keys, Session, SessionOptions,
    commit::{Context, Saga, SagaOptions, Step, StepError},
    placement::Ring,
    queue::{Job, Queue, QueueOptions},
    store::BoxFuture,
};
use conclave_tests::process::{Kind, Options, Server};
use serde_json::Value;
use tokio::sync::Notify;

use crate::mirror::finish;

const DIRECTIONS: [(Kind, Kind); 2] = [(Kind::Etcd, Kind::Conclave), (Kind::Conclave, Kind::Etcd)];
/// The tests block their runtime while the mirror runs, so a session gets no heartbeats then.
const LONG_SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(600), grace: Duration::from_secs(600), delay: Duration::ZERO };

struct Migration {
    source: Server,
    destination: Server,
    old: Client,
    new: Client,
}

impl Migration {
    /// Starts both servers, with the source further ahead than a copy alone would take the destination.
    async fn start((source_kind, destination_kind): (Kind, Kind)) -> Result<Self> {
        let source = Server::start(source_kind, &Options::default())?;
        let destination = Server::start(destination_kind, &Options::default())?;
        let old = conclave_client::Options::new([source.url()]).connect().await?;
        let new = conclave_client::Options::new([destination.url()]).connect().await?;
        for _ in 0..40 {
            old.put("busy", "").await?;
        }
        Ok(Self { source, destination, old, new })
    }

    /// Returns the warnings.
    fn finish(&self, flags: &[&str]) -> Result<String> {
        let (succeeded, stderr) = finish(&self.source, &self.destination, flags)?;
        ensure!(succeeded, "{stderr}");
        Ok(stderr)
    }

    /// Returns the error of a run that must fail before it copies anything.
    async fn refusal(&self, flags: &[&str]) -> Result<String> {
        let (succeeded, stderr) = finish(&self.source, &self.destination, flags)?;
        ensure!(!succeeded && self.new.get("busy").await?.is_none(), "{stderr}");
        Ok(stderr)
    }
}

#[tokio::test]
async fn counters_keep_their_totals() -> Result<()> {
    let additions = [("n", vec![1; 6]), ("n/inner", vec![-5, -5, 2]), ("m", vec![i64::MAX, -i64::MAX, i64::MAX])];
    for direction in DIRECTIONS {
        let migration = Migration::start(direction).await?;
        for (name, amounts) in &additions {
            for amount in amounts {
                migration.old.namespace("old/").counter(*name).add(*amount).await?;
            }
        }

        // The second run stands for one that follows an interruption.
        for _ in 0..2 {
            migration.finish(&[
                "--prefix=old/",
                "--dest-prefix=new/",
                "--max-extra-writes=0",
                "--allow-broken-recipes",
            ])?;
            for (name, amounts) in &additions {
                let total = migration.new.namespace("new/").counter(*name).get().await?;
                assert_eq!(total, amounts.iter().sum::<i64>(), "{name}");
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_queue_keeps_its_order_and_job_ids() -> Result<()> {
    for direction in DIRECTIONS {
        let migration = Migration::start(direction).await?;
        let old_queue = Queue::declare(&migration.old, "q", QueueOptions::default()).await?;
        let mut ids = Vec::new();
        for _ in 0..4 {
            ids.extend(old_queue.put(&[Job::new("old")]).await?);
        }

        let error = migration.refusal(&["--max-extra-writes=3"]).await?;
        ensure!(error.contains(r#"the queue "q"; empty it, or pass --max-extra-writes=4"#), "{error}");
        let warnings = migration.finish(&["--max-extra-writes=4", "--allow-broken-recipes"])?;
        ensure!(!warnings.contains("the queue"), "{warnings}");

        let new_queue = Queue::open(&migration.new, "q").await?;
        ids.extend(new_queue.put(&[Job::new("new")]).await?);
        let session = Session::begin(&migration.new, LONG_SESSION).await?;
        let claims = new_queue.worker(&session).claim(5).await?;
        assert_eq!(claims.iter().map(|claim| claim.id()).collect::<Vec<_>>(), ids);
    }
    Ok(())
}

#[tokio::test]
async fn numbers_from_revisions_keep_rising() -> Result<()> {
    for direction in DIRECTIONS {
        let migration = Migration::start(direction).await?;
        let Migration { old, new, .. } = &migration;
        let old_key = old.put_numbered("log/", "", None).await?;
        let old_ring = Ring::declare(old, "ring", 4).await?;
        old_ring.plan(&BTreeMap::from([("node".to_owned(), 1)])).await?;
        let old_number = old.sequence("sequence").next().await?;

        let error = migration.refusal(&["--max-extra-writes=5"]).await?;
        ensure!(error.contains("new keys would sort before \"log/0"), "{error}");
        // This leaves copies with low revisions, as a following mirror does.
        let warnings = migration.finish(&["--max-extra-writes=5", "--allow-broken-recipes"])?;
        ensure!(warnings.contains("new keys would sort before"), "{warnings}");
        assert_eq!(migration.finish(&[])?, "");

        assert!(new.sequence("sequence").next().await? > old_number);
        assert!(new.put_numbered("log/", "", None).await? > old_key);
        let placement = Ring::open(new, "ring").await?.placement().await?;
        assert!(placement.revision() > old_ring.placement().await?.revision());
    }
    Ok(())
}

#[tokio::test]
async fn a_configuration_keeps_the_order_of_its_history() -> Result<()> {
    let migration = Migration::start((Kind::Conclave, Kind::Conclave)).await?;
    let old_config = Config::open(&migration.old, "config", ConfigOptions::new(0)).await?;
    for value in 1..=3 {
        old_config.write(&value, &old_config.current()).await?;
    }
    let error = migration.refusal(&["--max-extra-writes=0"]).await?;
    ensure!(error.contains("config/history/"), "{error}");

    // A following mirror gives the keys low revisions, and may put them in separate transactions.
    for kv in migration.old.list(&Keys::prefix("config/")).await?.kvs {
        migration.new.put(kv.key, kv.value).await?;
    }
    migration.finish(&[])?;

    let new_config = Config::open(&migration.new, "config", ConfigOptions::new(0)).await?;
    new_config.write(&4, &new_config.current()).await?;
    let history = new_config.history().await?.into_iter().map(|version| Ok(*version?.value));
    assert_eq!(history.collect::<Result<Vec<_>>>()?, [3, 2, 1]);
    Ok(())
}

/// A saga step that waits for the test.
#[derive(Default)]
struct Gate {
    reached: Notify,
    opened: Notify,
}

impl Step for Gate {
    fn run<'a>(&'a self, _: &'a Context<'a>) -> BoxFuture<'a, Result<Value, StepError>> {
        Box::pin(async {
            self.reached.notify_one();
            self.opened.notified().await;
            Ok(Value::Null)
        })
    }

    fn undo<'a>(&'a self, _: &'a Context<'a>) -> BoxFuture<'a, Result<(), StepError>> {
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test]
async fn a_saga_must_finish_at_the_source() -> Result<()> {
    let migration = Migration::start((Kind::Conclave, Kind::Conclave)).await?;
    let gate = Arc::new(Gate::default());
    let saga = Saga::declare(&migration.old, "orders", SagaOptions::default()).await?.then("pay", gate.clone());
    let session = Session::begin(&migration.old, LONG_SESSION).await?;

    let run_saga = async { Ok(saga.run(&session, "17", Value::Null).await?) };
    let try_to_finish = async {
        gate.reached.notified().await;
        let error = migration.refusal(&[]).await;
        gate.opened.notify_one();
        error
    };
    let (_, error) = tokio::try_join!(run_saga, try_to_finish)?;

    ensure!(error.contains(r#""orders/open/17" would get another ID"#), "{error}");
    assert_eq!(migration.finish(&[])?, "");
    Ok(())
}

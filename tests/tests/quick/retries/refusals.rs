//! A refusal may answer a retry, while the first attempt is still on its way.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{
    Keys, Options, Session,
    queue::{Job, Queue, QueueOptions},
};
use conclave_tests::{
    cluster::{Cluster, eventually},
    delay::delay,
    process::Kind,
};
use tokio::task::JoinSet;

use super::{
    LIMIT, SESSION,
    proxy::{Fault, Proxy},
};

#[tokio::test]
async fn a_worker_cancels_its_place_in_the_line_only_if_the_refusal_answered_a_retry() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let direct = Options::new(cluster.urls()).deadline(LIMIT).connect().await?;
    let session = Session::begin(&direct, SESSION).await?;
    let mut tasks = JoinSet::new();
    let proxy = Proxy::start(cluster.members[0].url(), Fault::DelayToEnd, &mut tasks).await;
    let client = Options::new([&proxy.endpoint]).deadline(LIMIT).connect().await?;

    for (name, is_retried) in [("once", false), ("retried", true)] {
        // The first claim writes the worker's key. The quota then allows no other key.
        let queue = Queue::declare(&client, name, QueueOptions::default()).await?;
        queue.put(&[Job::new("job")]).await?;
        let mut worker = queue.worker(&session);
        queue.done(&worker.claim(1).await?).await?;
        let prefix = format!("{name}/");
        let key_count = direct.list(&Keys::prefix(prefix.clone())).await?.kvs.len();
        cluster.ctl(0, &["quota", "set", &prefix, &format!("--keys={key_count}")])?;

        // Each cancellation writes the worker's key again, and so wakes the workers that have no place.
        let cancellations = async || {
            let key = direct.get(format!("{name}/worker/{:x}", session.id())).await?;
            anyhow::Ok(key.context("the worker has no key")?.version - 1)
        };
        if is_retried {
            proxy.arm(0);
        }
        let check = async {
            eventually("a cancellation", async || {
                ensure!(!is_retried || cancellations().await? > 0, "there is none");
                Ok(())
            })
            .await?;
            delay(Duration::from_millis(300), "a worker that woke itself would write again").await;
            ensure!(cancellations().await? == i64::from(is_retried), "{name}: the worker keeps writing");
            Ok(())
        };
        tokio::select! {
            outcome = worker.claim(1) => bail!("{name}: the worker has stopped waiting: {outcome:?}"),
            checked = check => checked?,
        }
    }

    cluster.ctl(0, &["quota", "set", "retried/", "--keys=1000"])?;
    proxy.flush().await;
    eventually("an empty line", async || {
        let line = direct.list(&Keys::prefix("retried/worker/idle/")).await?.kvs;
        ensure!(line.is_empty(), "{line:?}");
        Ok(())
    })
    .await
}

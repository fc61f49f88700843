//! A refusal may answer a retry, while the first attempt is still on its way.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{
    Keys, Options, Session,
    queue::{Job, Queue, QueueOptions},
};
use conclave_tests::{
    cluster::{Cluster, eventually},
    delay::delay,
    process::{Kind, conclavectl, run_async},
};
use tokio::task::JoinSet;

use super::{
    LIMIT, SESSION,
    proxy::{Fault, Proxy},
};

async fn set_quota(cluster: &Cluster, prefix: &str, keys: usize) -> Result<()> {
    let mut command = Command::new(conclavectl()?);
    command.args(["--endpoints", &cluster.members[0].url(), "--dial-timeout=30s", "--command-timeout=30s"]);
    command.args(["quota", "set", prefix, &format!("--keys={keys}")]);
    let ended = run_async(command).await?;
    ensure!(ended.status.success(), "{}", ended.stderr);
    Ok(())
}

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
        set_quota(&cluster, &prefix, key_count).await?;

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

    set_quota(&cluster, "retried/", 1_000).await?;
    proxy.flush().await;
    eventually("an empty line", async || {
        let line = direct.list(&Keys::prefix("retried/worker/idle/")).await?.kvs;
        ensure!(line.is_empty(), "{line:?}");
        Ok(())
    })
    .await
}

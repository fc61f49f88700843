//! The previous release's `conclavectl` shares a queue and a topic with this one.

use std::fs;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;

use super::versions::{NEW, OLD, Versions};

#[tokio::test]
async fn workers_of_both_versions_run_each_job_once_and_in_order() -> Result<()> {
    let versions = Versions::start()?;
    versions.ctl(OLD, "queue create q --visibility=10m").await?;

    let work = r#"queue work q --count=4 --ttl=60 -- sh -c 'echo "$CONCLAVE_JOB_TOKEN $(cat)" >>log'"#;
    let workers = try_join_all([OLD, NEW, OLD, NEW].map(|version| versions.ctl(version, work)));
    let producers = async {
        versions.wait_for_keys("q/worker/idle/", 4).await?;
        for job in 0..16 {
            versions.ctl(job % 2, &format!("queue put q {job} --once={job}")).await?;
        }
        anyhow::Ok(())
    };
    futures::try_join!(workers, producers)?;

    let mut runs = Vec::new();
    for line in fs::read_to_string(versions.dir.path().join("log"))?.lines() {
        let (token, job) = line.split_once(' ').context("a token and a job")?;
        runs.push((token.parse::<i64>()?, job.parse::<usize>()?));
    }
    runs.sort_unstable();
    ensure!(runs.iter().map(|(_, job)| *job).eq(0..16), "{runs:?}");

    // Each version knows the other's deduplication keys and attempts.
    versions.ctl(NEW, "queue put q again --once=0").await?;
    versions.ctl(OLD, "queue put q again --once=1").await?;
    versions.ctl(NEW, "queue create q --max-attempts=2").await?;
    versions.ctl(NEW, "queue put q poison").await?;
    for version in [NEW, OLD] {
        versions.ctl(version, "queue work q --count=1 --retry-in=0s -- false").await?;
    }
    assert_eq!(versions.ctl(OLD, "queue status q").await?, "ready=0 delayed=0 claimed=0 dead=1\n");
    Ok(())
}

#[tokio::test]
async fn consumers_of_both_versions_share_a_group() -> Result<()> {
    let versions = Versions::start()?;
    versions.ctl(OLD, "topic create t --partitions=1").await?;

    let producers = async {
        versions.wait_for_keys("t/group/g/worker/", 2).await?;
        for offset in 0..8 {
            versions.ctl(offset % 2, &format!("topic append t k {offset}")).await?;
        }
        anyhow::Ok(())
    };
    let old = versions.ctl(OLD, "topic consume t g --count=4");
    let new = versions.ctl(NEW, "topic consume t g --count=4 --ttl=60 -- cat");
    let (old, new, ()) = futures::try_join!(old, new, producers)?;

    let all: String = (0..8).map(|offset| format!("partition=0 offset={offset} key=k value={offset}\n")).collect();
    ensure!(all == format!("{old}{new}") || all == format!("{new}{old}"), "{old}\n{new}");

    versions.ctl(NEW, "topic create t --keep-records=5").await?;
    versions.ctl(NEW, "topic append t k 8").await?;
    assert_eq!(versions.ctl(OLD, "topic status t g").await?, "partition=0 first=4 end=9 lag=1\n");
    Ok(())
}

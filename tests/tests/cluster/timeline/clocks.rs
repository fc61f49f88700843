//! Members whose clocks are an hour fast and an hour slow, as proposers and as the ones that answer.

use anyhow::{Context, Result, ensure};
use chrono::{TimeDelta, Utc};
use conclave_tests::{
    chaos::clocks::{self, Clock},
    cluster::Cluster,
    process::{Kind, skip},
};

use super::{hold_once, only_span, present, refuse, run, time_of};

const OFFSETS_S: [i64; 3] = [0, 3_600, -3_600];
const RIGHT: usize = 0;
const FAST: usize = 1;
const SLOW: usize = 2;

/// Writes two values through `proposer`. Returns the revision of the first, and a time between them.
async fn write_twice(cluster: &Cluster, proposer: usize) -> Result<(i64, String)> {
    let client = cluster.root(proposer).await?;
    let revision = client.put("k", "first").await?;
    cluster.caught_up().await?;
    let time = present().await;
    client.put("k", "second").await?;
    Ok((revision, time))
}

async fn check_reverts(cluster: &Cluster) -> Result<()> {
    let (revision, time) = write_twice(cluster, RIGHT).await?;
    let revert = format!("revert k --to-time={time}");
    ensure!(run(cluster, RIGHT, &revert).await?.stderr.contains(&format!("is revision {revision}.")));
    for member in [FAST, SLOW] {
        refuse(cluster, member, &revert, "clocks disagree").await?;
    }

    for proposer in [FAST, SLOW] {
        let (revision, time) = write_twice(cluster, proposer).await?;
        let refusal = refuse(cluster, RIGHT, &format!("revert k --yes --to-time={time}"), "clocks disagree").await?;
        let (_, candidates) = refusal.split_once("can mean revision").context(refusal.clone())?;
        let candidates: Vec<i64> = candidates.split([' ', ',']).filter_map(|word| word.parse().ok()).collect();
        ensure!(matches!(candidates[..], [low, high] if (low..=high).contains(&revision)), "not {revision}: {refusal}");

        ensure!(run(cluster, RIGHT, &format!("get k --at={time}")).await?.stderr.contains("clocks disagree"));
        let history = run(cluster, RIGHT, "history k --limit=1").await?.stdout;
        ensure!(history.contains("(this member: ") && history.ends_with("second\n"), "{history}");
    }
    Ok(())
}

async fn check_holders(cluster: &Cluster, proposer: usize) -> Result<()> {
    let name = format!("lock-{proposer}");
    let before = Utc::now() - TimeDelta::milliseconds(1);
    let token = hold_once(cluster, proposer, &name).await?;
    cluster.caught_up().await?;
    let real_times = before..Utc::now() + TimeDelta::seconds(1);

    for member in 0..3 {
        let span = only_span(cluster, member, &name).await?;
        ensure!(span["token"] == token && span["client"]["pid"] == std::process::id(), "{span}");
        ensure!(span["ending"]["cause"] == "released", "{span}");

        let shows_clock_of = |n: usize, field: &str| {
            time_of(&span["end"][field])
                .is_ok_and(|time| real_times.contains(&(time - TimeDelta::seconds(OFFSETS_S[n]))))
        };
        ensure!(shows_clock_of(proposer, "time"), "{span}");
        ensure!(member == proposer || shows_clock_of(member, "member_time"), "{span}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: needs root and libfaketime, as the chaos runs do"]
async fn wrong_clocks_change_no_holder_and_stop_a_revert() -> Result<()> {
    if clocks::library().is_err() || !rustix::process::geteuid().is_root() {
        skip("no root or libfaketime: the timeline is not tested with wrong clocks");
        return Ok(());
    }
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    for n in [FAST, SLOW] {
        let clock = Clock::make(&cluster.members[n].data_dir.with_extension("clock"))?;
        clock.set(OFFSETS_S[n])?;
        cluster.members[n].under = clock.under()?;
    }
    cluster.resume(0..3).await?;

    check_reverts(&cluster).await?;
    for proposer in 0..3 {
        check_holders(&cluster, proposer).await?;
    }
    Ok(())
}

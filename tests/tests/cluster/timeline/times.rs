//! `history`, `get`, `diff` and `revert` with times.

use std::{ops::Range, time::Duration};

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, TimeDelta, Utc};
use conclave_tests::{
    cluster::Cluster,
    delay::delay,
    process::{Kind, run_async},
};
use serde_json::Value;

use super::{hold_once, present, refuse, run, time_of};

/// Central Europe, in a form that needs no database of zones.
const ZONE: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

#[tokio::test]
async fn a_time_selects_the_revision_that_was_current() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let client = cluster.root(0).await?;
    let good = client.put("k", "good").await?;
    let first = present().await;
    client.put("k", "wrong").await?;
    let second = present().await;

    let between_times: Range<DateTime<Utc>> = first.parse()?..second.parse()?;
    for line in ["history k -w json", "history --prefix k -w json"] {
        let history = run(&cluster, 0, line).await?.stdout;
        let newest: Value = serde_json::from_str(history.lines().next().context("no revision")?)?;
        let time = time_of(&newest["time"])?;
        ensure!(between_times.contains(&time), "{between_times:?}: {history}");
        let text = run(&cluster, 0, &line.replace(" -w json", "")).await?.stdout;
        ensure!(text.contains(&time.format(" %FT%TZ  ").to_string()), "{text}");
    }

    // The second form has only the time of day.
    for time in [&first[..], &first[11..23]] {
        let read = run(&cluster, 0, &format!("get k --at={time}")).await?;
        assert_eq!(read.stdout, "k\ngood\n");
        ensure!(read.stderr.ends_with(&format!("Z is revision {good}.\n")), "{read:?}");
    }
    let by_revision = run(&cluster, 0, &format!("diff {good}")).await?.stdout;
    for points in [first.clone(), format!("{first} {second}"), format!("{good} 0s")] {
        assert_eq!(run(&cluster, 0, &format!("diff {points}")).await?.stdout, by_revision);
    }

    let preview = run(&cluster, 0, &format!("revert k --to-time={}", &first[11..23])).await?.stderr;
    let (_, flags) = preview.split_once("exactly this, add ").context(preview.clone())?;
    run(&cluster, 0, &format!("revert k --to-time=0s {flags}")).await?;
    assert_eq!(client.get("k").await?.context("no key")?.value, "good");
    Ok(())
}

#[tokio::test]
async fn a_time_without_one_readable_revision_is_refused() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    run(&cluster, 0, "put k old").await?;
    std::fs::create_dir(cluster.dir().join("backups"))?;
    run(&cluster, 0, "backup create --to=backups").await?;
    delay(Duration::from_secs(1), "a backup's time has whole seconds").await;
    let compacted = present().await;
    let revision = cluster.root(0).await?.put("k", "new").await?;
    run(&cluster, 0, &format!("compaction {revision}")).await?;

    cluster.stop(0).await?;
    cluster.members[0].flags.push("--timeline-bytes=0".to_owned());
    cluster.start_member(0).await?;
    hold_once(&cluster, 0, "unseen").await?;
    let in_gap = present().await;
    run(&cluster, 0, "put k newest").await?;
    for line in ["timeline unseen", "get k --at=1s", "diff 1s", "revert k --to-time=1s --yes"] {
        refuse(&cluster, 0, line, "--timeline-bytes").await?;
    }
    ensure!(run(&cluster, 0, "history k").await?.stdout.contains("  version 3  newest\n"));

    cluster.stop(0).await?;
    cluster.members[0].flags.pop();
    cluster.start_member(0).await?;
    let future = (Utc::now() + TimeDelta::hours(1)).to_rfc3339();
    for (time, reason) in
        [(&future[..], "in the future"), (&in_gap, "in a gap"), ("1h", "before the timeline"), ("3pm", "such as 03:12")]
    {
        for line in [format!("revert k --yes --to-time={time}"), format!("get k --at={time}"), format!("diff {time}")] {
            refuse(&cluster, 0, &line, reason).await?;
        }
    }
    for (time, reason) in [
        ("2026-10-25T02:30", "2026-10-25T02:30:00+01:00"),
        ("2026-10-25T03:00", "+01:00 is before"),
        ("2026-03-29T02:00", "skipped"),
    ] {
        let mut command = cluster.conclavectl(0, &format!("revert k --yes --to-time={time}"))?;
        command.env("TZ", ZONE);
        let output = run_async(command).await?;
        ensure!(!output.status.success() && output.stderr.contains(reason), "{output:?}");
    }
    assert_eq!(run(&cluster, 0, "get k").await?.stdout, "k\nnewest\n");

    let advice = refuse(&cluster, 0, &format!("revert k --yes --to-time={compacted}"), "is compacted").await?;
    let (_, time_flag) = advice.split_once("--from=LOCATION ").context(advice.clone())?;
    run(&cluster, 0, &format!("revert k --yes --from=backups {}", time_flag.trim_end_matches(".\n"))).await?;
    assert_eq!(run(&cluster, 0, "get k").await?.stdout, "k\nold\n");
    Ok(())
}

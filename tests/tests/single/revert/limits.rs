//! The members' limits, quotas and compactions.

use std::{
    io::{BufRead, BufReader, read_to_string},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{client::TIMEOUT, process::Process};

use super::{Site, last_json};

#[tokio::test]
async fn a_revert_is_one_transaction_if_the_limits_allow() -> Result<()> {
    let raised = ["--max-txn-ops=1000", "--max-request-bytes=8000000"];
    for (flags, cases) in [
        (&[][..], &[(128, 6, 1..=1), (129, 6, 2..=2), (14, 100_000, 1..=1), (60, 100_000, 4..=9)][..]),
        (&raised, &[(1_000, 6, 1..=1), (2, 3_000_000, 1..=1)]),
        (&["--max-request-bytes=4096"], &[(6, 1_500, 3..=6)]),
    ] {
        let site = Site::start(flags).await?;
        for (count, value_bytes, expected) in cases {
            let prefix = format!("/{count}/");
            let earlier = site.fill(&prefix, *count, *value_bytes).await?;
            let values = site.values(&prefix).await?;
            site.delete(&prefix).await?;

            site.revert(&format!("--prefix={prefix} --rev={earlier}")).await?;
            let transactions = site.revision().await? - earlier - 1;
            assert!(expected.contains(&transactions), "{flags:?}, {count} keys: {transactions} transactions");
            assert!(site.values(&prefix).await? == values);
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_full_quota_stops_it_and_it_resumes_without_later_writes() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.fill("/app/", 300, 6).await?;
    site.delete("/app/").await?;
    site.run("quota set /app/ --keys=200").await?;

    let line = format!("revert --prefix=/app/ --rev={earlier} --yes -w json");
    let summary = last_json(&site.refuse(&line, &format!("Do not compact beyond revision {earlier}")).await?)?;
    assert_eq!((&summary["complete"], &summary["restored"]), (&false.into(), &128.into()));

    site.run("quota set /app/ --keys=400").await?;
    site.run("alarm disarm").await?;
    site.client.put("/app/000001", "later").await?;
    site.delete("/app/000002").await?;
    let summary = site.revert(&format!("--prefix=/app/ --rev={earlier} --began-at={}", summary["began_at"])).await?;
    assert_eq!((&summary["already_reverted"], &summary["restored"]), (&126.into(), &172.into()));
    assert_eq!(site.value("/app/000001").await?, Some("later".into()));
    assert_eq!(site.value("/app/000002").await?, None);
    Ok(())
}

#[tokio::test]
async fn a_compaction_gets_advice_for_the_revision_that_is_gone() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.client.put("k", "right").await?;
    let began = site.client.put("k", "wrong").await?;
    site.run(&format!("compaction {began}")).await?;
    site.refuse(&format!("revert k --rev={earlier} --yes"), "Take it from a backup").await?;

    let now = site.client.put("other", "").await?;
    site.run(&format!("compaction {now}")).await?;
    site.refuse(&format!("revert k --rev={earlier} --began-at={began} --yes"), "without --began-at").await?;
    Ok(())
}

#[tokio::test]
async fn a_compaction_during_the_run_stops_it_with_advice() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("A/", 200, 6).await?;
    // The lines for these keys fill the output pipe, which pauses the command until the test reads on.
    let earlier = site.fill("__conclave/", 6_000, 6).await?;
    site.delete("").await?;

    let mut command = site.command(&format!("revert --all --rev={earlier} --yes"))?;
    let mut revert = Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
    let mut lines = BufReader::new(revert.stdout.take().context("no pipe")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.starts_with("Left ")));
    site.run(&format!("compaction {}", site.revision().await?)).await?;

    ensure!(lines.any(|line| line.starts_with("The revert is incomplete")));
    let errors = read_to_string(revert.stderr.take().context("no pipe")?)?;
    ensure!(!revert.wait_within(TIMEOUT)?.success() && errors.contains("from a backup"), "{errors}");
    assert_eq!(site.keys("").await?.len(), 128);
    Ok(())
}

#[tokio::test]
async fn a_value_that_fits_no_transaction_does_not_block_later_keys() -> Result<()> {
    let site = Site::start(&["--max-request-bytes=4096"]).await?;
    // A transaction names the key twice.
    let large = format!("/app/-{}", "k".repeat(1_000));
    site.client.put(large, "v".repeat(2_800)).await?;
    let earlier = site.fill("/app/", 3, 6).await?;
    site.delete("/app/").await?;

    site.refuse(&format!("revert --prefix=/app/ --rev={earlier} --yes"), "cannot revert \"/app/-kkk").await?;
    assert_eq!(site.keys("/app/").await?.len(), 3);
    Ok(())
}

#[tokio::test]
async fn pages_shrink_when_large_values_follow_small_ones() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("/app/a/", 100, 6).await?;
    let earlier = site.fill("/app/b/", 12, 900_000).await?;
    let values = site.values("/app/").await?;
    site.delete("/app/").await?;

    // The first page with large values exceeds this limit, as it does the command's own.
    site.revert(&format!("--prefix=/app/ --rev={earlier} --max-recv-bytes=3000000")).await?;
    assert!(site.values("/app/").await? == values);
    Ok(())
}

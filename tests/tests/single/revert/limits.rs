//! The members' limits, quotas and compactions.

use std::{
    io::{BufRead, BufReader, read_to_string},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{client::TIMEOUT, process::Process};

use super::Site;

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
async fn a_compaction_during_the_run_loses_nothing() -> Result<()> {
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

    ensure!(lines.any(|line| line.starts_with("Keys: 200 restored")));
    let errors = read_to_string(revert.stderr.take().context("no pipe")?)?;
    ensure!(revert.wait_within(TIMEOUT)?.success(), "{errors}");
    assert_eq!(site.keys("").await?.len(), 200);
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

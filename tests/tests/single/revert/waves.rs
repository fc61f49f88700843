//! Reverts that are long enough to send several transactions at once.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{Site, last_json};

const KEYS: usize = 3_000;

#[tokio::test]
async fn unchanged_keys_are_written_without_a_check_and_can_be_undone() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.fill("/app/", KEYS, 6).await?;
    let right = site.values("/app/").await?;
    site.overwrite("/app/", 0..KEYS, "wrong").await?;
    let wrong = site.values("/app/").await?;

    let calls_before = site.calls("Txn")?;
    let summary = site.revert(&format!("--prefix=/app/ --rev={earlier}")).await?;
    let calls = site.calls("Txn")? - calls_before;
    assert_eq!((&summary["transactions"], &summary["undo_is_exact"]), (&24.into(), &true.into()));
    ensure!((24..40).contains(&calls), "{calls} calls");
    assert!(site.values("/app/").await? == right);

    site.undo(&summary).await?;
    assert!(site.values("/app/").await? == wrong);
    Ok(())
}

#[tokio::test]
async fn changed_keys_and_large_values_within_a_wave_affect_no_others() -> Result<()> {
    let site = Site::start(&["--max-request-bytes=30000"]).await?;
    site.fill("/app/", KEYS, 6).await?;
    for number in 2_000..2_010 {
        site.overwrite("/app/", number..=number, &"v".repeat(10_000)).await?;
    }
    let earlier = site.revision().await?;
    let mut expected = site.values("/app/").await?;
    let began = site.overwrite("/app/", 0..KEYS, "wrong").await?;

    site.overwrite("/app/", [1_000, 1_001, 2_900].into_iter(), "later").await?;
    site.delete("/app/001500").await?;
    expected.extend(site.values("/app/").await?.into_iter().filter(|(_, value)| value == "later"));
    expected.remove(&b"/app/001500"[..]);

    let summary = site.revert(&format!("--prefix=/app/ --undo={}..{began}", earlier + 1)).await?;
    assert_eq!((&summary["changed"], &summary["left_by_reason"]), (&(KEYS - 4).into(), &json!({ "changed": 4 })));
    assert!(site.values("/app/").await? == expected);
    Ok(())
}

#[tokio::test]
async fn a_failure_within_a_wave_reports_all_its_writes() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.fill("/app/", KEYS, 6).await?;
    let right = site.values("/app/").await?;
    site.delete("/app/").await?;
    site.run("quota set /app/0020 --keys=1").await?;

    let line = format!("revert --prefix=/app/ --rev={earlier} --yes -w json");
    let summary = last_json(&site.refuse(&line, "Raise the quota").await?)?;
    assert_eq!(summary["restored"], site.keys("/app/").await?.len());

    site.run("quota set /app/0020 --keys=100").await?;
    site.revert(&format!("--prefix=/app/ --rev={earlier} --began-at={}", summary["began_at"])).await?;
    assert!(site.values("/app/").await? == right);
    Ok(())
}

#[tokio::test]
async fn a_batch_that_exceeds_a_quota_is_repeated_after_others_have_deleted_keys() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = site.fill("/app/", KEYS, 6).await?;
    let right = site.values("/app/").await?;
    site.overwrite("/app/", 0..KEYS, "wrong").await?;

    // The 100 keys to create come before the 300 to delete, so their batch is the first to reach the members.
    site.delete("/app/0020").await?;
    site.overwrite("/app/002150/", 0..300, "extra").await?;
    site.run(&format!("quota set /app/ --keys={}", KEYS + 200)).await?;

    site.revert(&format!("--prefix=/app/ --rev={earlier}")).await?;
    assert!(site.values("/app/").await? == right);
    Ok(())
}

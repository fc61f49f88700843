//! `diff` lists or looks up values, depending on how many keys have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use conclave_client::{Bytes, KeyValue};
use serde_json::{Value, json};

use super::Site;

type State = BTreeMap<Bytes, KeyValue>;

async fn state(site: &Site) -> Result<State> {
    Ok(site.keys("").await?.into_iter().map(|kv| (kv.key.clone(), kv)).collect())
}

fn described(kv: Option<&KeyValue>) -> Value {
    json!(kv.map(|kv| json!({
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": kv.lease,
        "value": STANDARD.encode(&kv.value),
    })))
}

/// Checks the changes since the `old` state, and returns how many calls read them.
async fn check_diff(site: &Site, old: &State, flags: &str) -> Result<u64> {
    let calls = || anyhow::Ok(site.calls("Range")? + site.calls("Txn")?);
    let new = state(site).await?;
    let calls_before = calls()?;
    let printed = site.run(&format!("diff -w json {flags}")).await?.stdout;

    let keys: BTreeSet<_> = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).collect();
    assert_eq!(printed.lines().count(), keys.len());
    for (line, key) in printed.lines().zip(keys) {
        let change: Value = serde_json::from_str(line)?;
        let has_sides = change["old"] == described(old.get(key)) && change["new"] == described(new.get(key));
        ensure!(change["key"] == STANDARD.encode(key) && has_sides, "{key:?}: {line:.300}");
    }
    Ok(calls()? - calls_before)
}

#[tokio::test]
async fn dense_and_sparse_changes_take_few_calls() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("a/", 4_000, 6).await?;
    site.fill("b/", 4_000, 6).await?;
    let earlier = site.fill("c/", 300, 6).await?;
    let old = state(&site).await?;

    site.overwrite("a/", 0..4_200, "").await?;
    site.overwrite("b/", (3_500..4_000).step_by(9), "new").await?;
    site.delete("c/0001").await?;
    let lease = site.client.grant_lease(Duration::from_secs(600)).await?;
    for key in ["a/000005", "a/003000", "c/000005"] {
        site.run(&format!("put {key} leased --lease={lease:x}")).await?;
    }

    let calls = check_diff(&site, &old, &earlier.to_string()).await?;
    ensure!((1..100).contains(&calls), "{calls} calls");
    Ok(())
}

#[tokio::test]
async fn lookups_fit_the_limits_of_both_ends() -> Result<()> {
    let site = Site::start(&["--max-txn-ops=5"]).await?;
    site.fill("a/", 30, 600).await?;
    let earlier = site.fill("b/", 4, 900_000).await?;
    let old = state(&site).await?;
    site.delete("").await?;
    check_diff(&site, &old, &format!("{earlier} --max-recv-bytes=2100000")).await.map(drop)
}

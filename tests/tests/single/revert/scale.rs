//! Large reverts beside other clients, and their memory.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs::{self, File},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Bytes, Keys, Session, SessionOptions};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, Process, peak_memory_mb, run_within},
};
use serde_json::Value;

use super::Site;

const LONG_SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(600), grace: Duration::from_secs(600), delay: Duration::ZERO };
const REVERT_TIMEOUT: Duration = Duration::from_secs(180);
const PREFIX: &str = "/app/keys/";
const BACKUP: &str = "--from=backups --encryption-key-file=key";

/// Starts a revert, and kills it once it has restored the key `middle`. Returns the revision at which it began.
async fn kill_halfway(site: &Site, line: &str, middle: String, has_begun: &Cell<bool>) -> Result<Value> {
    let mut watcher = site.client.watch(Keys::one(middle), 0).start().await?;
    let output = site.dir.path().join("output");
    let _revert = Process::spawn(site.command(line)?.stdout(File::create(&output)?).stderr(Stdio::null()))?;
    let first: Value = eventually("the revert has begun", async || {
        Ok(serde_json::from_str(fs::read_to_string(&output)?.lines().next().context("no output")?)?)
    })
    .await?;
    has_begun.set(true);

    tokio::time::timeout(REVERT_TIMEOUT, watcher.next()).await??;
    Ok(first["began_at"].clone())
}

/// Writes keys all over the prefix until `is_done`, and deletes every other one again. Returns the last state of each.
async fn keep_writing(site: &Site, count: usize, is_done: &Cell<bool>) -> Result<BTreeMap<Bytes, Option<Bytes>>> {
    let mut written = BTreeMap::new();
    // Odd numbers only, so the key in the middle is left to the revert.
    for turn in (0..count / 8).take_while(|_| !is_done.get()) {
        let key = Bytes::from(format!("{PREFIX}{:06}", (turn * 7_919 % count) | 1));
        site.client.put(key.clone(), "writer").await?;
        let is_kept = turn % 2 == 0;
        if !is_kept {
            site.client.delete(&Keys::one(key.clone())).await?;
        }
        written.insert(key, is_kept.then(|| "writer".into()));
    }
    Ok(written)
}

async fn deleted_keys_return_beside_other_clients(count: usize) -> Result<()> {
    let site = Site::of(Cluster::bootstrap(Kind::Conclave, 3, &[]).await?).await?;
    let earlier = site.fill(PREFIX, count, 18).await?;
    let original = site.values(PREFIX).await?;
    site.run("backup create --to=backups --encryption-key-file=key").await?;
    let session = Session::begin(&site.client, LONG_SESSION).await?;
    let guard = session.mutex("/app/lock").lock().await?;

    for source in [format!("--rev={earlier}"), BACKUP.to_owned()] {
        site.delete(PREFIX).await?;
        if source == BACKUP {
            site.run(&format!("compaction {}", site.revision().await?)).await?;
        }

        let line = format!("revert --prefix=/app/ {source} --yes -w json");
        let has_begun = Cell::new(false);
        let is_done = Cell::new(false);
        let revert = async {
            let began = kill_halfway(&site, &line, format!("{PREFIX}{:06}", count / 2), &has_begun).await?;
            // A fast revert may have finished before the signal, and then has no file.
            let resumed = match site.temporary_files()?.pop() {
                Some(file) => site.command(&format!("revert --prefix=/app/ --yes --resume={}", file.display()))?,
                None => site.command(&format!("{line} --began-at={began}"))?,
            };
            let output = tokio::task::spawn_blocking(|| run_within(resumed, REVERT_TIMEOUT)).await??;
            is_done.set(true);
            ensure!(output.status.success(), "{}", output.stderr);
            Ok(())
        };
        let writer = async {
            while !has_begun.get() {
                site.revision().await?;
            }
            keep_writing(&site, count, &is_done).await
        };
        let ((), written) = tokio::try_join!(revert, writer)?;

        ensure!(!written.is_empty());
        let mut expected = original.clone();
        expected.retain(|key, _| !written.contains_key(key));
        expected.extend(written.into_iter().filter_map(|(key, value)| Some((key, value?))));
        let actual = site.values(PREFIX).await?;
        let wrong = original.keys().find(|key| actual.get(*key) != expected.get(*key));
        assert_eq!(wrong, None, "{source}");
        guard.put("guarded", "").await?;
    }
    Ok(())
}

#[tokio::test]
async fn keys_return_beside_a_lock_holder_and_a_writer() -> Result<()> {
    deleted_keys_return_beside_other_clients(4_000).await
}

#[tokio::test]
#[ignore = "long: reverts 100,000 keys twice on three members"]
async fn a_hundred_thousand_keys_return_beside_a_lock_holder_and_a_writer() -> Result<()> {
    deleted_keys_return_beside_other_clients(100_000).await
}

/// Runs a command, and returns its peak memory in MB.
async fn peak_memory_of(site: &Site, line: &str) -> Result<u64> {
    let child = Process::spawn(site.command(line)?.stdout(Stdio::null()).stderr(Stdio::null()))?;
    let mut peak_mb = 0;
    let mut samples = tokio::time::interval(Duration::from_millis(10));
    while child.try_wait()?.is_none() {
        peak_mb = peak_memory_mb(child.id()).unwrap_or(peak_mb);
        samples.tick().await;
    }
    ensure!(child.exit_status().await?.success(), "{line}");
    Ok(peak_mb)
}

#[tokio::test]
#[ignore = "long: reverts 100,000 keys twice"]
async fn ten_times_the_keys_need_about_the_same_memory() -> Result<()> {
    let mut peaks_mb = Vec::new();
    for count in [10_000, 100_000] {
        let site = Site::start(&[]).await?;
        let earlier = site.fill(PREFIX, count, 18).await?;
        site.run("backup create --to=backups --encryption-key-file=key").await?;
        for source in [format!("--rev={earlier}"), BACKUP.to_owned()] {
            site.delete(PREFIX).await?;
            peaks_mb.push(peak_memory_of(&site, &format!("revert --prefix={PREFIX} {source} --yes")).await?);
        }
    }

    let (small, large) = peaks_mb.split_at(2);
    ensure!(small.iter().zip(large).all(|(small, large)| *large < small * 3 / 2), "{small:?}, {large:?}");
    Ok(())
}

//! Empty members do not create a cluster beside one that exists, and both histories survive if they do.

use std::fs;

use anyhow::{Result, ensure};
use conclave_node::peers::bootstrap::GRACE_PERIOD;
use conclave_tests::{
    cluster::{Cluster, eventually},
    delay::delay,
    pki::{CertOptions, CertificateAuthority},
    process::Kind,
};

const SURVIVOR: usize = 2;

async fn put(cluster: &Cluster, n: usize, value: &str) -> Result<()> {
    eventually("a write", async || cluster.run_conclavectl(n, &["put", "key", value])).await.map(drop)
}

async fn assert_value(cluster: &Cluster, n: usize, key: &str, expected: &str) -> Result<()> {
    let value = eventually("a read", async || cluster.run_conclavectl(n, &["get", key, "--print-value-only"])).await?;
    ensure!(value.trim() == expected, "{value}");
    Ok(())
}

/// Returns a stopped cluster in which only the survivor has a data directory.
async fn lose_two_directories() -> Result<Cluster> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    put(&cluster, SURVIVOR, "first").await?;
    (0..3).try_for_each(|n| cluster.kill(n))?;
    (0..2).try_for_each(|n| fs::remove_dir_all(&cluster.members[n].data_dir))?;
    Ok(cluster)
}

async fn recover_survivor(cluster: &mut Cluster) -> Result<()> {
    let data_dir = format!("--data-dir={}", cluster.members[SURVIVOR].data_dir.display());
    cluster.run_conclavectl(SURVIVOR, &["recover", "--new-cluster", &data_dir, "--yes-the-others-are-gone"])?;
    cluster.start_member(SURVIVOR).await
}

#[tokio::test]
async fn empty_members_wait_while_a_member_with_new_ids_has_data() -> Result<()> {
    let mut cluster = lose_two_directories().await?;
    recover_survivor(&mut cluster).await?;

    (0..2).try_for_each(|n| cluster.spawn(n))?;
    let cause = format!("{} has data", cluster.members[SURVIVOR].peer_url());
    for n in 0..2 {
        cluster.wait_for_log(n, &cause).await?;
    }
    assert_value(&cluster, SURVIVOR, "key", "first").await?;
    cluster.kill(SURVIVOR)?;
    delay(GRACE_PERIOD + GRACE_PERIOD / 3, "a majority must not start when the survivor falls silent").await;
    ensure!(!cluster.logs().contains("starting without some initial members"), "{}", cluster.logs());

    // With the last directory emptied too, the cluster has been created again machine by machine.
    fs::remove_dir_all(&cluster.members[SURVIVOR].data_dir)?;
    cluster.spawn(SURVIVOR)?;
    for n in 0..3 {
        assert_value(&cluster, n, "key", "").await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: waits for two grace periods"]
async fn a_tls_error_does_not_count_as_absence() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let ca = CertificateAuthority::new(cluster.dir(), "ours", (-1, 30))?;
    let other_ca = CertificateAuthority::new(cluster.dir(), "theirs", (-1, 30))?;
    cluster.secure(&ca, &ca.issue("member", &CertOptions::default())?);
    cluster.members[SURVIVOR].flags.push(format!("--peer-trusted-ca-file={}", other_ca.file.display()));
    cluster.spawn(SURVIVOR)?;
    cluster.wait_for_log(SURVIVOR, "cannot connect to peer").await?;

    (0..2).try_for_each(|n| cluster.spawn(n))?;
    cluster.wait_for_log(0, "answers but fails the handshake").await?;
    cluster.kill(SURVIVOR)?;
    cluster.wait_for_log(0, "ready to serve client requests").await
}

#[tokio::test]
#[ignore = "long: waits for two grace periods"]
async fn a_late_member_restores_the_quorum() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.start_members(&[0, 1])?;
    put(&cluster, 0, "early").await?;
    cluster.kill(1)?;

    cluster.spawn(2)?;
    assert_value(&cluster, 2, "key", "early").await?;
    put(&cluster, 2, "late").await?;
    cluster.spawn(1)?;
    assert_value(&cluster, 1, "key", "late").await
}

/// Follows `docs/operations/created-twice.md`.
#[tokio::test]
#[ignore = "long: restarts a cluster four times"]
async fn the_keys_of_both_histories_can_be_kept() -> Result<()> {
    let mut cluster = lose_two_directories().await?;
    cluster.start_members(&[0, 1])?;
    put(&cluster, 0, "second").await?;
    cluster.spawn(SURVIVOR)?;
    for n in 0..2 {
        let (status, log) = cluster.ended(n).await?;
        ensure!(status.code() == Some(78) && log.contains("may hold acknowledged writes"), "{log}");
    }

    cluster.kill(SURVIVOR)?;
    recover_survivor(&mut cluster).await?;
    cluster.start_members(&[0, 1])?;
    assert_value(&cluster, 0, "key", "second").await?;

    let destination = cluster.members[SURVIVOR].url();
    cluster.run_conclavectl(
        0,
        &[
            "mirror",
            &destination,
            "--dest-prefix=/discarded/",
            "--finish",
            "--quiet-period=0",
            "--allow-broken-recipes",
        ],
    )?;
    assert_value(&cluster, SURVIVOR, "key", "first").await?;
    assert_value(&cluster, SURVIVOR, "/discarded/key", "second").await
}

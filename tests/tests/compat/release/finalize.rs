//! A member that opens a release's data waits for the finalization, and says so.

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::{Cluster, eventually},
    consul_keys::KeyClient,
    process::{Kind, ctl, metric, wait_for_metric},
    release::Release,
};
use conclave_wire::conclave::admin::v1::{OverviewRequest, inspect_client::InspectClient};

use super::{serve, unpack};

const PENDING: &str = "conclave_upgrade_finalization_pending";

#[tokio::test]
async fn the_advice_of_status_finalizes_and_a_restore_keeps_the_level() -> Result<()> {
    let dir = unpack(Release::V0_1, "data.tar.gz")?;
    let dir = dir.path();
    let mut server = serve(dir)?;
    let run = |line: &str| ctl(dir, &format!("--endpoints={} --command-timeout=30s {line}", server.client));
    wait_for_metric(server.client, PENDING, 1.0).await?;
    run("snapshot save pending.etcd")?;

    let channel = tonic::transport::Channel::from_shared(server.url())?.connect().await?;
    let overview = InspectClient::new(channel).overview(OverviewRequest::default()).await?.into_inner();
    ensure!(overview.findings.iter().any(|finding| finding.rule == "upgrade-not-finalized"), "{overview:?}");

    let status = run("status")?;
    let (_, remedy) = status.split_once("is not finalized").context(status.clone())?;
    let advice =
        remedy.split('`').nth(1).and_then(|command| command.strip_prefix("conclavectl ")).context("no advice")?;
    ensure!(run(advice)?.contains(&format!("from 3 to {LEVEL}")));
    ensure!(run(advice)?.starts_with("Nothing to finalize"));
    ensure!(!run("status")?.contains("finalize") && metric(server.client, PENDING)? == 0.0);
    run("snapshot save finalized.etcd")?;
    server.stop()?;

    for (file, result) in [("pending.etcd", "Upgrade finalized"), ("finalized.etcd", "Nothing to finalize")] {
        fs::remove_dir_all(dir.join("default"))?;
        ctl(dir, &format!("snapshot restore {file} --data-dir=default"))?;
        let mut restored = serve(dir)?;
        // The member publishes its level shortly after it starts.
        let line = format!("--endpoints={} upgrade finalize", restored.client);
        let printed = eventually("finalization", async || ctl(dir, &line)).await?;
        ensure!(printed.starts_with(result), "{file}: {printed}");
        restored.stop()?;
    }
    Ok(())
}

#[tokio::test]
async fn consul_sessions_wait_for_the_finalization() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    cluster.restore_data_of(Release::V0_1)?;
    let consul = KeyClient::plan(&mut cluster, 0)?;
    cluster.start_members(&[0])?;
    let session = r#"{"TTL":"10m"}"#;

    let refusal = consul.call("PUT", "session/create", session)?;
    ensure!(refusal.body.contains("upgrade finalize"), "{refusal:?}");

    eventually("finalization", async || cluster.run_conclavectl(0, &["upgrade", "finalize"])).await?;
    eventually("a session", async || consul.create_session(session)).await.map(drop)
}

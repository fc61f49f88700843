//! The procedure of `docs/operations/skip-entry.md`.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_state::lease;
use conclave_storage::{
    engine::{Batch, EngineOptions},
    types::LeaseId,
};
use conclave_tests::{
    client::Client,
    cluster::Cluster,
    process::{Kind, conclavectl, run_to_end},
};
use conclave_wire::etcdserverpb as pb;

/// Attaches a key that does not exist to lease 1, so that revoking the lease panics.
fn inject_defect(data_dir: &Path) -> Result<()> {
    let engine = conclave_disk::open(&data_dir.join("kv"), &EngineOptions::default())?;
    let mut batch = Batch::new(engine.view());
    lease::attach(&mut batch, LeaseId(1), b"missing");
    engine.write(batch);
    engine.flush();
    Ok(())
}

/// Runs the command, and checks that it succeeds or fails with the given text.
fn skip(data_dir: &Path, flags: &str, error: Option<&str>) -> Result<()> {
    let mut command = Command::new(conclavectl()?);
    command.args(["debug", "skip-entry"]).args(flags.split(' ')).arg(data_dir);
    let ended = run_to_end(command)?;
    let as_expected = ended.status.success() == error.is_none() && ended.stderr.contains(error.unwrap_or_default());
    ensure!(as_expected, "{flags}: {}{}", ended.stdout, ended.stderr);
    Ok(())
}

#[tokio::test]
async fn an_entry_that_stops_every_member_is_named_and_can_be_skipped() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let dirs: Vec<_> = cluster.members.iter().map(|member| member.data_dir.clone()).collect();
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 3_600 }).await?;
    cluster.caught_up().await?;
    skip(&dirs[0], "--index=1 --term=1", Some("in use"))?;
    for member in &mut cluster.members {
        let mut server = member.server.take().context("the member is not running")?;
        tokio::task::spawn_blocking(move || server.stop()).await??;
        inject_defect(&member.data_dir)?;
    }

    // The third member stays down and never receives the entry.
    cluster.start_members(&[0, 1])?;
    let leader = cluster.leader().await?;
    let mut client = Client::connect(&cluster.members[leader].url()).await?;
    let put = pb::PutRequest { key: "kept".into(), lease: 1, ..Default::default() };
    client.kv.put(put.clone()).await?;
    ensure!(client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.is_err());
    let log = cluster.members[leader].server.take().context("the member was not started")?.final_log()?;
    cluster.members[1 - leader].server = None;
    let flags = log.split_once("debug skip-entry ").and_then(|(_, rest)| rest.split_once(" DATA_DIR"));
    let (flags, _) = flags.with_context(|| format!("the entry is not named: {log}"))?;

    skip(&dirs[0], "--index=1 --term=1", Some("already applied"))?;
    skip(&dirs[0], &format!("{flags}9"), Some("has no entry"))?;
    skip(&dirs[2], flags, Some("has no entry"))?;
    for member in [0, 0, 1] {
        skip(&dirs[member], flags, None)?;
    }
    cluster.start_members(&[0, 1, 2])?;
    let mut client = Client::connect(&cluster.members[2].url()).await?;
    let before = client.kv.put(pb::PutRequest { prev_kv: true, ..put }).await?.into_inner().prev_kv;
    ensure!(before.is_some_and(|kv| kv.lease == 1), "the write before the entry is kept");
    ensure!(cluster.wait_converged().await? == 3);
    Ok(())
}

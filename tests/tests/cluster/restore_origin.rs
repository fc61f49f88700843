//! The operator's restores and prunes never guess which cluster is meant. Its restores accept etcd's snapshots.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    delay::delay,
    etcdctl::Bare,
    process::{CommandOutput, Kind, Options, Server, conclavectl, run_to_end},
};

fn backup(args: &[&str]) -> Result<CommandOutput> {
    let mut command = Command::new(conclavectl()?);
    command.arg("backup").args(args);
    run_to_end(command)
}

#[test]
fn an_unattended_restore_needs_a_cluster_id_in_a_shared_location() -> Result<()> {
    let (location, work) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (location, manifest) = (location.path().display(), work.path().join("manifest"));
    let servers =
        [Server::start(Kind::Conclave, &Options::default())?, Server::start(Kind::Conclave, &Options::default())?];
    let mut ids = Vec::new();
    for server in &servers {
        let (to, endpoint) = (format!("--to={location}"), format!("--endpoints={}", server.client));
        let created = backup(&["create", &to, &endpoint, &format!("--manifest={}", manifest.display())])?;
        ensure!(created.status.success(), "{created:?}");
        let stored: serde_json::Value = serde_json::from_slice(&std::fs::read(&manifest)?)?;
        ids.push(stored["cluster"].as_str().context("no cluster ID")?.trim_start_matches('0').to_owned());
    }
    let from = format!("--from={location}");
    for id in &ids {
        let dir = format!("--data-dir={}", work.path().join(id).display());
        let ambiguous = backup(&["restore", "--once", &from, &dir])?;
        ensure!(
            ambiguous.stderr.contains("more than one cluster") && ambiguous.stderr.contains(id.as_str()),
            "{ambiguous:?}"
        );
        let unknown = backup(&["restore", "--once", &from, &dir, "--cluster-id=1"])?;
        ensure!(unknown.stderr.contains("no backup of cluster"), "{unknown:?}");
        let restored = backup(&["restore", "--once", &from, &dir, "--cluster-id", id])?;
        ensure!(restored.status.success() && restored.stdout.contains(id.as_str()), "{restored:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_operators_prune_spares_other_clusters() -> Result<()> {
    let (location, manifest) = (tempfile::tempdir()?, tempfile::NamedTempFile::new()?);
    let (to, from) = (format!("--to={}", location.path().display()), format!("--from={}", location.path().display()));
    let own = Server::start(Kind::Conclave, &Options::default())?;
    let other = Server::start(Kind::Conclave, &Options::default())?;
    for (server, pause_s) in [(&own, 0), (&other, 0), (&other, 0), (&other, 0), (&own, 1)] {
        delay(Duration::from_secs(pause_s), "histories overlap only if their whole seconds do").await;
        let endpoint = format!("--endpoints={}", server.client);
        let created = backup(&["create", &to, &endpoint, &format!("--manifest={}", manifest.path().display())])?;
        ensure!(created.status.success(), "{created:?}");
    }
    let stored: serde_json::Value = serde_json::from_slice(&std::fs::read(manifest.path())?)?;
    let undecided = backup(&["prune", &from, "--keep-last=1"])?;
    ensure!(!undecided.status.success() && undecided.stderr.contains("--all-clusters"), "{undecided:?}");

    let mut command = Command::new(conclavectl()?);
    command.args(["backup", "prune", from.as_str(), "--keep-last=1"]);
    command.env("CONCLAVE_PRUNE_CLUSTER_ID", stored["cluster"].as_str().context("no cluster ID")?);
    let pruned = run_to_end(command)?;
    ensure!(pruned.stdout.contains("4 backups kept, 1 deleted"), "{pruned:?}");
    let pruned = backup(&["prune", &from, "--keep-last=1", "--all-clusters"])?;
    ensure!(pruned.stdout.contains("2 backups kept, 2 deleted"), "{pruned:?}");
    Ok(())
}

#[test]
fn an_etcd_snapshot_is_restored_once() -> Result<()> {
    let (etcd, location) = (Server::start(Kind::Etcd, &Options::default())?, tempfile::tempdir()?);
    let (etcdctl, location) = (Bare::new(etcd.client), location.path().display());
    ensure!(etcdctl.run(&["put", "greeting", "hello"], "")?.success);
    ensure!(etcdctl.run(&["snapshot", "save", &format!("{location}/etcd.db")], "")?.success);
    let (from, dir) = (format!("--from={location}"), format!("--data-dir={location}/member"));
    let missing = backup(&["restore", "--once", &from, &dir, "--snapshot=other.db"])?;
    ensure!(!missing.status.success() && missing.stderr.contains("has no file other.db"), "{missing:?}");
    for expected in ["(1 keys", "nothing was restored"] {
        let restored = backup(&["restore", "--once", &from, &dir, "--snapshot=etcd.db"])?;
        ensure!(restored.status.success() && restored.stdout.contains(expected), "{restored:?}");
    }
    Ok(())
}

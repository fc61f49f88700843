//! Reports count every kind of data, and backups stay readable for the previous release.

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::{Kind, free_ports, stdout_of},
    release::Release,
    zookeeper::{LONG_SESSIONS, Session, start_member},
};

use super::{hold_ephemeral, populate};
use crate::data::{done, typed};

#[tokio::test]
async fn every_report_counts_every_kind_of_data() -> Result<()> {
    let (server, address) = start_member(&[LONG_SESSIONS]).await?;
    let dir = tempfile::tempdir()?;
    let line = |arguments: &str| format!("conclavectl --endpoints={} --command-timeout=30s {arguments}", server.url());
    let run = |arguments: &str| done(dir.path(), &line(arguments));
    for key in ["web/a", "web/b", "db/a", "gone/a"] {
        run(&format!(r#"put {key} {{"Addr":"127.0.0.1:1"}}"#))?;
    }
    for change in ["del gone/a", "put config/a text", "lease grant 600", "user add ann --no-password"] {
        run(change)?;
    }
    let holder = hold_ephemeral(address).await?;
    run("snapshot save etcd.db")?;

    let counts = format!("1 leases, 5 znodes at zxid {:#x}, 2 services, 1 users", holder.last_zxid);
    for report in [
        "backup create --to=.",
        "backup list --from=.",
        "backup verify --from=.",
        "backup restore --from=. --data-dir=missing/parent",
        "backup restore --from=. --snapshot=etcd.db --data-dir=other/parent",
        "snapshot verify etcd.db",
    ] {
        let printed = run(report)?;
        ensure!(printed.contains("4 keys") && printed.contains(&counts), "{report}: {printed}");
    }
    let tested = run("backup verify --from=. --test-restore-dir=.")?;
    ensure!(tested.contains("4 keys, 1 leases, 5 znodes") && tested.contains("2 services, 1 users"), "{tested}");
    ensure!(run("backup list --from=. -w table")?.contains("ZNODES"));

    let mirror = typed(
        dir.path(),
        &line(&format!("mirror --finish --quiet-period=0 --prefix=db/ --dest-prefix=copy/ {}", server.url())),
    )?;
    ensure!(mirror.status.success() && mirror.stderr.contains("6 znodes are not mirrored"), "{mirror:?}");
    Ok(())
}

fn run_released(dir: &Path, arguments: &str) -> Result<String> {
    let mut command = Command::new(Release::LATEST.programs()?.join("conclavectl"));
    command.args(arguments.split(' ')).current_dir(dir);
    stdout_of(command)
}

#[tokio::test]
#[ignore = "long: needs the previous release"]
async fn the_previous_release_restores_backups_until_the_upgrade_is_finalized() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (address, _) = free_ports()?;
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    let released = Some(Release::LATEST.programs()?.join("conclave"));
    let endpoints = format!("--endpoints={} --command-timeout=30s", cluster.members[0].url());
    cluster.members[0].flags.push(format!("--listen-zookeeper-urls=zk://{address}"));
    // At this data's feature level, an import replaces the tree in place. Some of its znodes have another user's ACL.
    cluster.restore_data_of(Release::V0_1)?;
    cluster.members[0].flags.push("--zookeeper-skip-acl".to_owned());
    cluster.members[0].program = released.clone();
    cluster.start_members(&[0])?;
    eventually("session", async || Session::open(address).await).await?;
    populate(address, "/one").await?;

    cluster.kill(0)?;
    cluster.members[0].program = None;
    cluster.start_members(&[0])?;
    let to = format!("--to={}", dir.display());
    let schedule =
        Bare::conclavectl(cluster.members[0].client)?.follow(&["backup", "run", &to, "--increments-every=1s"])?;
    schedule.lines.recv_timeout(TIMEOUT)?;
    let import =
        format!("conclavectl {endpoints} zookeeper import zk://{address} --digest={} --replace", super::CREDENTIALS);
    ensure!(typed(dir, &import)?.stderr.contains("deleted first"));
    populate(address, "/two").await?;
    let expected = super::dump(address).await?;
    ensure!(schedule.stop()? == Some(0));

    // Both programs restore it, and the release serves either result.
    run_released(dir, "backup restore --from=. --data-dir=by-release")?;
    done(dir, "conclavectl backup restore --from=. --data-dir=by-this")?;
    cluster.members[0].program = released;
    for name in ["by-release", "by-this"] {
        cluster.kill(0)?;
        cluster.members[0].data_dir = dir.join(name);
        cluster.start_members(&[0])?;
        ensure!(eventually("tree", async || super::dump(address).await).await? == expected, "{name}");
    }
    Ok(())
}

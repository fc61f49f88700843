//! Advice about backups, snapshot files and imports.

use std::{fs, net::SocketAddr};

use anyhow::{Result, ensure};
use chrono::Utc;
use conclave_node::datadir::{DataDir, RestoreDir, Successor};
use conclave_storage::types::{ClusterId, MemberId};
use conclave_tests::{
    client::TIMEOUT,
    cluster::eventually,
    process::{Kind, Options, Server},
    zookeeper::{
        Session,
        request::{self, PERSISTENT},
        start_cluster, start_member,
    },
};

use super::shell::{Shell, console_page, word_after};

async fn create_znode(address: SocketAddr, path: &str, data: &[u8]) -> Result<()> {
    let mut session = eventually("session", async || Session::open(address).await).await?;
    session.succeed(&request::create(path, data, PERSISTENT)).await.map(drop)
}

/// Completes a restore command with the arguments that its user has typed before.
fn into_new_dir(restore: &str) -> String {
    format!("rm -rf new; {restore} --from=backups --data-dir=new")
}

#[tokio::test]
async fn restore_advice_keeps_the_znodes_of_increments() -> Result<()> {
    let (mut cluster, addresses) = start_cluster(1, &[]).await?;
    let shell = Shell::new(&cluster.urls()[0])?;
    let restore = |arguments: &str| into_new_dir(&format!("conclavectl backup restore {arguments}"));
    let restores = |message: &str, znodes: u64| {
        shell.prints(&into_new_dir(&shell.advice(message, "backup restore")?), &format!(" {znodes} znodes"))
    };

    // The full backups are empty. Each znode, beyond the four built-in ones, is in an increment of its own.
    shell.run("mkdir backups; conclavectl backup create --to=backups")?;
    let late = restore("--to-time=2200-01-01T00:00:00Z");
    let advised_schedule = shell.advice(&shell.fails(&late, "ends at")?, "backup run")? + " --to=backups";
    let page = console_page("pages/backups.js")?;
    let mut schedule = shell.start(&advised_schedule)?;
    let stored = schedule.wait_for("stored in", 1).await?;
    create_znode(addresses[0], "/a", b"").await?;
    schedule.stop(TIMEOUT)?;
    let mut schedule = shell.start(&shell.advice(&page, "backup run")?)?;
    schedule.wait_for("the newest backup", 1).await?;
    create_znode(addresses[0], "/b", b"").await?;
    schedule.stop(TIMEOUT)?;

    let name = word_after(&stored, "Backup")?;
    shell.follow(&page, "backup list", name)?;
    shell.follow(&page, "backup restore", &format!("Restored {name} (0 keys, 0 leases, 6 znodes"))?;
    restores(&shell.fails(&late, "ends at")?, 6)?;
    restores(&shell.prints(&restore("--to-revision=1"), "created no revision")?, 6)?;
    restores(&shell.run("conclavectl backup fetch --from=backups full")?, 6)?;

    // The cluster loses its disk, and sessions take it past its old index. Manifests record whole seconds.
    cluster.kill(0)?;
    let lost_at = Utc::now().timestamp();
    fs::remove_dir_all(&cluster.members[0].data_dir)?;
    cluster.start_members(&[0])?;
    for _ in 0..20 {
        eventually("session", async || Session::open(addresses[0]).await).await?;
    }
    eventually("next second", async || shell.run(&format!("test $(date +%s) -gt {lost_at}"))).await?;
    shell.run("conclavectl backup create --to=backups")?;

    let refusal = shell.fails(&restore(""), "may hold znodes")?;
    restores(&refusal, 6)?;
    restores(refusal.lines().last().unwrap_or_default(), 4)?;
    shell.prints(&(shell.advice(&refusal, "backup fetch")? + " --from=backups empty"), "saved")?;

    shell.run("echo damaged >$(ls backups/increments/* | tail -1)")?;
    restores(&shell.fails(&restore(&format!("{name} --to-end")), "corrupt")?, 5)?;
    shell.finish("restore_advice_keeps_the_znodes_of_increments")
}

#[tokio::test]
async fn advice_about_files_and_directories_works() -> Result<()> {
    let (mut cluster, _) = start_cluster(1, &[]).await?;
    let shell = Shell::new(&cluster.urls()[0])?;
    for (name, value) in [("DIR", "backups"), ("LOCATION", "backups"), ("FILE", "file"), ("NEW_DIR", "new")] {
        shell.set(name, value);
    }
    shell.set("DATA_DIR", cluster.members[0].data_dir.display());
    shell.run("conclavectl put a b; seq 1000 >text")?;

    shell.follow(&shell.fails("conclavectl backup create --to=backups", "not a directory")?, "mkdir", "")?;
    shell.run("conclavectl backup create --to=backups")?;
    let bad_key = shell.fails("conclavectl backup create --to=. --encryption-key-file=text", "makes a key")?;
    shell.run(
        &(shell.advice(&bad_key, "head")? + " >key; conclavectl backup create --to=. --encryption-key-file=key"),
    )?;
    shell.follow(&shell.fails("conclavectl backup verify --from=backups x", "no backup")?, "backup list", "1 keys")?;

    let unknown = shell.fails("conclavectl snapshot restore text", "not an etcd snapshot")?;
    shell.follow(&unknown, "backup fetch", "saved")?;
    let own_format = shell.fails("conclavectl import etcd-snapshot file --data-dir=new", "Conclave's format")?;
    shell.follow(&own_format, "snapshot restore", "1 keys")?;
    shell.run("conclavectl snapshot restore file; rm -r default.etcd")?;
    shell.follow(&unknown, "snapshot save", "saved")?;
    let truncated = shell.fails("head -c 9000 file >cut; conclavectl snapshot restore cut", "Nothing was written")?;
    shell.follow(&truncated, "snapshot verify", "1 keys")?;

    // What a killed download leaves behind.
    for (subcommand, source) in [("snapshot restore", "file"), ("backup restore", "--from=backups")] {
        let data_dir = shell.path(subcommand);
        let downloads = RestoreDir::begin(&data_dir)?.create_download_dir()?;
        fs::write(downloads.join("snapshot"), "partial")?;
        let options = Options { data_dir: Some(data_dir), ..Options::default() };
        let refusal = format!("{:?}", Server::start(Kind::Conclave, &options).err());
        shell.run(&format!("{} {source} --data-dir='{subcommand}'", shell.advice(&refusal, subcommand)?))?;
        ensure!(!downloads.exists());
        Server::start(Kind::Conclave, &options)?;
    }

    let export = "conclavectl export etcd-snapshot out --data-dir=$DATA_DIR";
    shell.follow(&shell.fails(export, "in use")?, "snapshot save", "saved")?;
    shell.run("conclavectl put unflushed b")?;
    cluster.kill(0)?;
    let unapplied = shell.fails(export, "unapplied entries")?;
    cluster.start_members(&[0])?;
    shell.follow(&unapplied, "snapshot save", "saved")?;
    shell.prints("conclavectl snapshot verify file", "2 keys")?;

    cluster.kill(0)?;
    let successor = Successor {
        cluster: ClusterId(1),
        member: MemberId(2),
        incarnation: 3,
        bump: Default::default(),
        unix_seconds: 0,
    };
    DataDir::open_to_recover(&cluster.members[0].data_dir)?.0.begin_recovery(successor)?;
    let unfinished = format!("{:?}", cluster.start_members(&[0]));
    shell.prints(&(shell.advice(&unfinished, "recover")? + " --data-dir=$DATA_DIR"), "resuming")?;
    cluster.start_members(&[0])?;

    cluster.kill(0)?;
    shell.run("rm -r new; echo damaged >$DATA_DIR/kv/CURRENT")?;
    let damaged = shell.fails("conclavectl recover --new-cluster --data-dir=$DATA_DIR", "cannot be recovered")?;
    shell.follow(&damaged, "backup restore", "1 keys")?;
    shell.finish("advice_about_files_and_directories_works")
}

#[tokio::test]
async fn advice_about_an_import_works() -> Result<()> {
    let (_source, from) = start_member(&[]).await?;
    create_znode(from, "/large", &vec![1; 500_000]).await?;
    let (server, address) = start_member(&["--max-request-bytes=400000"]).await?;
    let shell = Shell::new(&server.url())?;
    let import = format!("conclavectl zookeeper import zk://{from}");

    let interrupted = shell.fails(&import, "clients cannot connect")?;
    shell.follow(&interrupted, "zookeeper import", "Discarded")?;
    create_znode(address, "/mine", b"").await?;
    shell.follow(&shell.fails(&import, "already holds znodes")?, "zookeeper ls", "mine")?;
    shell.finish("advice_about_an_import_works")
}

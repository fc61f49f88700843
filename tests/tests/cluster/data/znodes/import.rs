//! Imports and exports the tree of a real ZooKeeper.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use conclave_state::znode::CONFIG;
use conclave_tests::zookeeper::{
    Ensemble, LIGHT_JVM, LONG_SESSIONS, Session,
    request::{self, PERSISTENT, Request},
    start_member,
};
use conclave_zookeeper::codec::{EVENT_XID, Opcode};

use super::{CREDENTIALS, SEQUENTIAL, assert_copy, dump, hold_ephemeral, log_in, populate};
use crate::data::{assert_rejected, done, typed};

const DRY_RUN: &str = "conclavectl zookeeper import --dry-run .";

/// Returns a server that has `/one` in its newest snapshot, and `/two` only in its newest log.
async fn source(compression: &str) -> Result<Ensemble> {
    let method = format!("-Dzookeeper.snapshot.compression.method={compression}");
    let mut ensemble = Ensemble::start(1, &[LIGHT_JVM, &[&method, "-Dzookeeper.preAllocSize=512"]].concat()).await?;
    populate(ensemble.addresses[0], "/one").await?;
    // A server writes a snapshot when it starts.
    ensemble.restart(0).await?;
    populate(ensemble.addresses[0], "/two").await?;
    Ok(ensemble)
}

/// Returns the file of one kind that was written after the restart.
fn newest(dir: &Path, prefix: &str) -> Result<PathBuf> {
    let names = dir.read_dir()?.flatten().filter_map(|file| file.file_name().into_string().ok());
    let name = names.filter(|name| name.starts_with(prefix)).max_by_key(|name| (name.len(), name.clone()));
    Ok(dir.join(name.context("no such file")?))
}

#[tokio::test]
async fn an_ensemble_is_imported_exactly_while_it_runs_and_from_its_files() -> Result<()> {
    let ((server, address), mut ensemble) = (start_member(&[]).await?, source("").await?);
    let (from, dir) = (ensemble.addresses[0], &ensemble.data_dir(0).join("version-2"));
    let ctl = |line: &str| format!("conclavectl --endpoints={} --command-timeout=30s zookeeper {line}", server.url());
    let (holder, expected) = (hold_ephemeral(from).await?, dump(from).await?);

    assert_rejected(dir, &ctl(&format!("import zk://{from}")), "read and admin permissions")?;
    let report = done(dir, &ctl(&format!("import zk://{from} --digest={CREDENTIALS}")))?;
    ensure!(report.starts_with("Imported 19 znodes"), "{report}");
    ensemble.kill(0);
    assert_copy(address, &expected, &holder).await?;

    assert_rejected(dir, &ctl("import .."), "already holds znodes")?;
    assert_rejected(dir, &ctl("import --abort"), "already holds znodes")?;
    done(dir, &ctl("import .. --replace"))?;
    assert_copy(address, &expected, &holder).await?;
    for top in ["/one", "/two"] {
        ensure!(done(dir, &ctl(&format!("stat {top}/queue")))?.contains("kind = container\n"));
        ensure!(done(dir, &ctl(&format!("stat {top}/ttl")))?.contains("ttl = 86400000ms\nacl = digest:ann:x:cdrwa\n"));
    }
    assert_damage_is_detected(dir)?;

    // ZooKeeper 3.4 has only logs until its first snapshot is due.
    fs::create_dir(dir.join("no-snapshots"))?;
    done(dir, &ctl("import no-snapshots --log-dir=. --replace"))?;
    assert_copy(address, &expected, &holder).await?;

    // Under an older name, the snapshot already includes changes that the logs repeat, like one written under load.
    fs::rename(newest(dir, "snapshot.")?, dir.join("snapshot.3"))?;
    done(dir, &ctl("import . --replace"))?;
    assert_copy(address, &expected, &holder).await?;
    fs::remove_file(dir.join("log.1"))?;
    assert_rejected(dir, DRY_RUN, "lack the changes after zxid 0x3")?;
    assert_rejected(dir, &ctl("import no-snapshots --log-dir=."), "no log starts at the first transaction")?;
    fs::remove_file(newest(dir, "log.")?)?;
    assert_rejected(dir, DRY_RUN, "--log-dir")?;
    ensure!(done(dir, &format!("{DRY_RUN} --snapshot-only"))?.starts_with("Would import 11 znodes"));
    Ok(())
}

fn assert_damage_is_detected(dir: &Path) -> Result<()> {
    let (log, snapshot) = (newest(dir, "log.")?, newest(dir, "snapshot.")?);
    let with_damage = |path: &Path, damage: fn(&mut Vec<u8>), is_complete: bool, message: &str| {
        let intact = fs::read(path)?;
        let mut damaged = intact.clone();
        damage(&mut damaged);
        fs::write(path, damaged)?;
        let output = typed(dir, DRY_RUN)?;
        ensure!(output.status.success() == is_complete && output.stderr.contains(message), "{output:?}");
        ensure!(output.stdout.starts_with("Would import 19 znodes") == is_complete, "{output:?}");
        Ok(fs::write(path, intact)?)
    };
    with_damage(&log, |file| file[100_000] ^= 1, false, "checksum mismatch")?;
    // The first record's length now reaches past all others, as that of an interrupted write would.
    with_damage(&log, |file| file[25] = 6, false, "checksum mismatch at byte 16")?;
    with_damage(&log, |file| file[0] = 0, false, "not a ZooKeeper file")?;
    let tear = |file: &mut Vec<u8>| file.truncate(file.iter().rposition(|byte| *byte != 0).unwrap_or_default());
    with_damage(&log, tear, true, "incomplete transaction")?;
    with_damage(&snapshot, |file| file[100_000] ^= 1, true, "older snapshot")?;
    with_damage(&snapshot, |file| file.truncate(1_000), true, "older snapshot")
}

#[tokio::test]
async fn compressed_snapshots_are_read() -> Result<()> {
    for method in ["gz", "snappy"] {
        let mut ensemble = source(method).await?;
        ensemble.kill(0);
        let dir = ensemble.data_dir(0).join("version-2");
        ensure!(newest(&dir, "snapshot.")?.extension().is_some_and(|extension| extension == method));
        let report = done(&dir, &format!("{DRY_RUN} --snapshot-only"))?;
        ensure!(report.starts_with("Would import 11 znodes with 200 kB"), "{method}: {report}");
    }
    Ok(())
}

#[tokio::test]
async fn a_tree_that_does_not_fit_replaces_nothing() -> Result<()> {
    let ((_source, from), dir) = (start_member(&[]).await?, tempfile::tempdir()?);
    let (mut writer, large) = (Session::open(from).await?, request::create("/n", &vec![1; 500_000], SEQUENTIAL));
    for _ in 0..17 {
        writer.succeed(&large).await?;
    }
    for (flag, reason) in
        [("--quota-backend-bytes=8000000", "quota leaves"), ("--max-request-bytes=400000", "too large")]
    {
        let (server, address) = start_member(&[flag]).await?;
        let mut session = Session::open(address).await?;
        session.succeed(&request::create("/old", b"", PERSISTENT)).await?;
        let ctl = format!("conclavectl --endpoints={} --command-timeout=30s", server.url());
        assert_rejected(dir.path(), &format!("{ctl} zookeeper import zk://{from} --replace"), reason)?;
        session.succeed(&request::set_data("/old", b"longer", 0)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_dry_run_names_the_ancestor_that_locks_a_client_out() -> Result<()> {
    let (_source, from) = start_member(&[]).await?;
    let mut admin = log_in(from).await?;
    let private = [request::acl(31, "auth", "")];
    admin.succeed(&Request::new(Opcode::Create, |out| out.string("/teams").string("").acls(&private).i32(0))).await?;

    let dir = tempfile::tempdir()?;
    let dry_run = format!("conclavectl zookeeper import --dry-run zk://{from} --digest={CREDENTIALS}");
    ensure!(!typed(dir.path(), &dry_run)?.stderr.contains("/teams"));
    admin.succeed(&request::create("/teams/flink", b"", PERSISTENT)).await?;
    let warned = typed(dir.path(), &dry_run)?;
    ensure!(warned.status.success() && warned.stderr.contains("the read permission on \"/teams\""), "{warned:?}");
    Ok(())
}

/// Moves a tree from ZooKeeper through Conclave to an ensemble of this size, and then below a chroot.
async fn round_trip(size: usize) -> Result<()> {
    let (server, address) = start_member(&[LONG_SESSIONS]).await?;
    let sasl = "-Dzookeeper.authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider";
    let mut ensemble = Ensemble::start(size, &[LIGHT_JVM, &[sasl, "-Dzookeeper.preAllocSize=512"]].concat()).await?;
    let real = ensemble.addresses[0];
    let dir = &ensemble.data_dir(0);
    let ctl = |line: &str| format!("conclavectl --endpoints={} --command-timeout=30s zookeeper {line}", server.url());
    populate(real, "/one").await?;
    let mut holder = hold_ephemeral(real).await?;
    let kerberos = [request::acl(1, "world", "anyone"), request::acl(31, "sasl", "kafka/host@REALM")];
    holder.succeed(&Request::new(Opcode::SetAcl, |out| out.string("/one").acls(&kerberos).i32(-1))).await?;
    let mut expected = dump(real).await?;
    (0..size).for_each(|n| ensemble.kill(n));

    let warnings = typed(dir, &ctl("import ."))?.stderr;
    ensure!(warnings.contains("Kerberos principals") && warnings.contains("can bypass the ACLs"), "{warnings}");
    assert_rejected(dir, &ctl("export ."), "is not empty")?;
    for dir in (0..size).map(|n| ensemble.data_dir(n)) {
        fs::remove_dir_all(dir.join("version-2"))?;
        ensure!(done(&dir, &ctl("export ."))?.starts_with("Exported 12 znodes"));
    }
    ensemble.start_all().await?;
    // An ensemble rewrites this znode when it starts.
    expected.extend(dump(real).await?.remove_entry(CONFIG).filter(|_| size > 1));
    assert_copy(real, &expected, &holder).await?;
    (0..size).for_each(|n| ensemble.kill(n));

    let mut watcher = log_in(address).await?;
    watcher.call(&request::read(Opcode::Exists, "/apps/b/one", true)).await?;
    assert_rejected(dir, &ctl("import . --chroot=/one"), "/one already exists")?;
    done(dir, &ctl("import . --chroot=/apps/b"))?;
    assert_eq!(watcher.receive().await?.map(|event| event.xid), Some(EVENT_XID));
    let merged = dump(address).await?;
    for path in ["/one", "/one/private", "/one/ttl", "/one/large é"] {
        ensure!(merged[path] == expected[path] && merged[&format!("/apps/b{path}")] == expected[path], "{path}");
    }
    ensure!(watcher.succeed(&request::create("/apps/b/one/queue/n", b"", SEQUENTIAL)).await?.ends_with(b"n0000000004"));
    ensure!(done(dir, &ctl("stat /apps/b/one/queue"))?.contains("kind = container\n"));
    ensure!(done(dir, &ctl("stat /apps/b/one/ttl"))?.contains("ttl = 86400000ms\n"));
    Ok(())
}

#[tokio::test]
async fn a_tree_returns_to_zookeeper_and_is_merged_below_a_chroot() -> Result<()> {
    round_trip(1).await
}

#[tokio::test]
#[ignore = "long: starts three JVMs twice"]
async fn a_tree_returns_to_an_ensemble_of_three() -> Result<()> {
    round_trip(3).await
}

//! Checks that conclavectl behaves like etcdctl, and that the documented comparison is current.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    conclavectl::compare,
    etcdctl::Bare,
    names::Names,
    process::{Kind, Options, Process, Server, conclavectl, peers, run_to_end},
};

#[tokio::test]
async fn conclavectl_matches_etcdctl() -> Result<()> {
    let rows = compare().await?;
    let broken: Vec<_> = rows.iter().flat_map(|row| row.broken()).collect();
    ensure!(broken.is_empty(), "{} unexplained differences:\n{}", broken.len(), broken.join("\n"));
    Ok(())
}

/// Both tools save a valid snapshot, and an altered one is rejected.
#[test]
fn snapshots_are_saved_and_verified() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let (theirs, ours) = (Bare::new(server.client), Bare::conclavectl(server.client)?);
    // More than one chunk, and values that do not compress.
    for key in ["a", "b", "c"] {
        let value: String = (0..40_000_u64).map(|n| char::from(b'a' + (n * n % 23) as u8)).collect();
        ensure!(ours.run(&["put", key, &value], "")?.success);
    }
    let dir = tempfile::tempdir()?;
    for (tool, name) in [(&theirs, "theirs"), (&ours, "ours")] {
        let path = dir.path().join(name);
        let path = path.to_str().context("path is not UTF-8")?;
        let saved = tool.run(&["snapshot", "save", path], "")?;
        ensure!(saved.success && saved.out.starts_with("Snapshot saved at "), "{name}: {saved:?}");
        let verified = ours.run(&["snapshot", "verify", path], "")?;
        ensure!(verified.success && verified.out.contains(" 3 keys"), "{name}: {verified:?}");
        ensure!(ours.run(&["snapshot", "status", path], "")?.out.contains(", 4, 3, "), "{name}: revision and keys");
    }
    let path = dir.path().join("ours");
    let mut bytes = std::fs::read(&path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes)?;
    let rejected = ours.run(&["snapshot", "verify", path.to_str().context("path is not UTF-8")?], "")?;
    ensure!(rejected.code == Some(1) && rejected.errors.len() == 1, "{rejected:?}");
    Ok(())
}

/// Each step is first checked with a dry run.
#[tokio::test]
async fn a_dead_member_is_replaced_from_the_command_line() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let leader = cluster.leader().await?;
    let (old, through) = ((leader + 1) % 3, (leader + 2) % 3);
    let ours = Bare::conclavectl(cluster.members[through].client)?;
    let ids = [cluster.has_started(leader, old).await?, cluster.has_started(leader, through).await?];
    let [old_id, through_id] = ids.map(|id| format!("{id:x}"));
    eventually("three healthy voters", async || {
        let may = ours.run(&["cluster", "can-stop", &old_id], "")?;
        ensure!(may.success && may.out.contains("may be stopped: 2 voters would be healthy, 2 are needed"), "{may:?}");
        Ok(())
    })
    .await?;

    cluster.kill(old)?;
    eventually("unreachable member", async || {
        let displayed = ours.run(&["cluster", "progress"], "")?;
        ensure!(displayed.success && displayed.out.contains("SILENT"), "{displayed:?}");
        Ok(())
    })
    .await?;
    let not = ours.run(&["cluster", "can-stop", &through_id], "")?;
    ensure!(not.code == Some(1) && not.errors[0].contains("must not be stopped now"), "{not:?}");
    let new = cluster.add(leader, true).await?;
    let new_id = format!("{:x}", cluster.has_started(leader, new).await?);
    eventually("ready learner", async || {
        let displayed = ours.run(&["cluster", "progress"], "")?;
        ensure!(displayed.out.lines().any(|line| line.contains(&new_id) && line.contains("ready")), "{displayed:?}");
        Ok(())
    })
    .await?;
    let replaced = ours.run(&["cluster", "replace", &old_id, &new_id], "")?;
    ensure!(replaced.success && replaced.out.contains("has replaced"), "{replaced:?}");
    let table = cluster.table(through).await?;
    ensure!(table.len() == 3 && table.iter().all(|member| !member.is_learner), "{table:?}");

    let leader = cluster.leader().await?;
    let endpoint = format!("--endpoints={}", cluster.members[leader].client);
    let drained = ours.run(&[&endpoint, "cluster", "drain"], "")?;
    ensure!(drained.success && drained.out.contains("is ready to be stopped"), "{drained:?}");
    ensure!(cluster.leader().await? != leader, "leadership did not move");
    let back = ours.run(&[&endpoint, "cluster", "drain", "--undo"], "")?;
    ensure!(back.success && back.out.contains("serves clients again"), "{back:?}");
    let two = format!("{endpoint},{}", cluster.members[through].client);
    ensure!(ours.run(&[&two, "cluster", "drain"], "")?.code == Some(128));
    ensure!(ours.run(&["cluster", "replace", &old_id], "")?.code == Some(128));
    ensure!(ours.run(&["-w", "json", "cluster", "progress"], "")?.code == Some(4));
    Ok(())
}

/// Mirrors existing keys, later puts and deletes from etcd to Conclave.
#[tokio::test]
async fn a_mirror_copies_keys_and_follows_changes() -> Result<()> {
    let (from, to) =
        (Server::start(Kind::Etcd, &Options::default())?, Server::start(Kind::Conclave, &Options::default())?);
    let [source, copy] = [&from, &to].map(|server| Bare::new(server.client).by(conclavectl().expect("it is built")));
    let txn: String = (0..100).map(|n| format!("put a/{n:04} {n}\n")).collect();
    ensure!(source.run(&["txn"], &format!("\n{txn}\n\n"))?.success, "cannot write a hundred keys");
    ensure!(source.run(&["put", "b", "elsewhere"], "")?.success);
    let mut mirror = std::process::Command::new(conclavectl()?);
    mirror.args(["--endpoints", &from.client.to_string(), "make-mirror", "--prefix=a/", "--dest-prefix=c/"]);
    let mut mirror = Process::spawn(mirror.arg(to.client.to_string()))?;
    let same = async |wanted: &str| {
        eventually("matching keys", async || {
            let count = |ctl: &Bare, prefix: &str| ctl.run(&["get", prefix, "--prefix"], "").map(|got| got.out);
            let (theirs, ours) = (count(&source, "a/")?, count(&copy, "c/")?);
            ensure!(theirs.replace("a/", "c/") == ours && ours.contains(wanted), "{theirs} {ours}");
            Ok(())
        })
        .await
    };
    same("c/0099").await?;
    ensure!(source.run(&["del", "a/0001"], "")?.success && source.run(&["put", "a/new", "1"], "")?.success);
    same("c/new").await?;
    ensure!(copy.run(&["get", "b"], "")?.out.is_empty(), "a key outside the prefix was copied");
    mirror.kill()
}

/// etcdctl and conclavectl use the same SRV records.
#[test]
fn endpoints_are_discovered_through_dns() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let Some(names) = Names::serve(&[("_etcd-client-open", server.client.port())])? else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    for program in [peers()?.join("etcdctl"), conclavectl()?] {
        let request = |more: &str| {
            let mut command = names.wrapper_for(&dir.path().join("resolv.conf"), &program)?;
            command.args(["--discovery-srv=c.test", "--discovery-srv-name=open", more, "put", "a", "1"]);
            run_to_end(command)
        };
        let found = request("--debug=false")?;
        ensure!(found.status.success() && found.stdout == "OK\n", "{found:?}");
        let rejected = request("--insecure-discovery=false")?;
        ensure!(rejected.stderr.contains("ignoring discovered insecure endpoint"), "{rejected:?}");
    }
    Ok(())
}

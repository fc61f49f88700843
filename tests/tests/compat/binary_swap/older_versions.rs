//! Directories that 0.1.0 converted, and those of etcd releases with a v2 store.

use std::{fs, net::TcpStream, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    drop_in::retry_until_ok,
    http1::send_request,
    process::{Kind, run_to_end, stdout_of},
    release::Release,
};

use super::{
    ALL, assert_rejected, command_as,
    commands::{assert_etcd_is_blocked, follow_advice, keys, refuses, succeeds},
    ctl, etcd_cluster, start_as, stop,
};
use crate::release::Recorded;

/// Two members keep their Raft logs inside etcd's `member`, and hold the key `a`. The third is still etcd's.
#[test]
fn directories_that_do_not_block_etcd_become_safe() -> Result<()> {
    let mut recorded = Recorded::unpack(Release::V0_1, "converted.tar.gz", 3)?;
    let cluster = &mut recorded.cluster;
    for member in &mut cluster.members {
        member.flags.push(format!("--wal-dir={}/member/wal", member.data_dir.display()));
    }

    // Deleting etcd's files must not take the Raft log along.
    succeeds(cluster, 0, "cleanup")?;
    cluster.start_members(&ALL)?;
    fs::remove_dir_all(cluster.members[1].data_dir.join("member"))?;
    retry_until_ok(|| ctl(cluster, 0, "put b 1"))?;

    for n in ALL {
        cluster.kill(n)?;
        assert_etcd_is_blocked(cluster, n)?;
    }
    cluster.start_members(&ALL)?;
    for n in ALL {
        assert_eq!(keys(cluster, n)?, "a b");
    }
    Ok(())
}

/// The converted member wrote the key `conclave`. Then etcd ran on the same directory, and wrote the key `etcd`.
#[test]
fn either_history_can_be_kept_after_etcd_ran_on_converted_data() -> Result<()> {
    for (advice, kept) in [("conclavectl conversion cleanup", "conclave"), ("conclavectl conversion rollback", "etcd")]
    {
        let mut recorded = Recorded::unpack(Release::V0_1, "two-histories.tar.gz", 1)?;
        let cluster = &mut recorded.cluster;
        let wal_dir = cluster.members[0].data_dir.with_extension("wal");
        cluster.members[0].flags.push(format!("--wal-dir={}", wal_dir.display()));

        refuses(cluster, 0, "cleanup", "etcd has run or been restored here since")?;
        let message = run_to_end(command_as(cluster, 0, &Kind::Conclave.program()?)?)?.stderr;
        follow_advice(cluster, 0, &message, advice)?;
        assert_eq!(fs::read_dir(&wal_dir)?.count(), 1, "only one of the two logs remains");
        start_as(cluster, Kind::Conclave, &[0])?;
        assert_eq!(keys(cluster, 0)?, kept);
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads etcd 3.4 and 3.5"]
fn v2_keys_are_dropped_only_on_request_and_older_releases_are_blocked() -> Result<()> {
    // The key is in the WAL in one case, and in a snapshot in the other.
    for (release, snapshot_count) in [("etcd-3.4", 1000), ("etcd-3.5", 1)] {
        let etcd = crate::applications::install(release)?;
        let mut cluster = etcd_cluster(1)?;
        cluster.members[0].program = Some(etcd.clone());
        cluster.members[0].flags.extend(["--enable-v2".to_owned(), format!("--snapshot-count={snapshot_count}")]);
        cluster.start_members(&[0])?;
        let connection = TcpStream::connect(cluster.members[0].client)?;
        assert_eq!(send_request(connection, "PUT", "/v2/keys/a?value=1", &[], "")?.status, 201);
        (0..4).try_for_each(|_| ctl(&cluster, 0, "put v3 1").map(drop))?;
        stop(&mut cluster, 0)?;

        cluster.kind = Kind::Conclave;
        cluster.members[0].program = None;
        refuses(&cluster, 0, "check", "v2 store holds keys")?;
        let message = assert_rejected(&cluster, "v2 store holds keys")?;
        let flag = message.split('`').find(|part| part.starts_with("--v2")).context("no advice")?;
        succeeds(&cluster, 0, &format!("check {flag}"))?;
        cluster.members[0].flags = vec![flag.to_owned()];
        cluster.start_members(&[0])?;
        assert_eq!(keys(&cluster, 0)?, "v3");
        stop(&mut cluster, 0)?;

        cluster.members[0].flags.clear();
        for reason in ["member and proxy directories exist", "not a directory"] {
            let ended = run_to_end(command_as(&cluster, 0, &etcd)?)?;
            ensure!(!ended.status.success() && ended.stderr.contains(reason), "{release}: {ended:?}");
            succeeds(&cluster, 0, "cleanup")?;
        }
    }
    Ok(())
}

/// The database then lists the member from before the restore, and lacks the new member that has never started.
#[test]
#[ignore = "long: downloads etcd 3.4"]
fn a_cluster_that_etcd_3_4_restored_keeps_its_members() -> Result<()> {
    let etcd = crate::applications::install("etcd-3.4")?;
    let etcdctl = crate::applications::install("etcdctl-3.4")?;
    let mut old = etcd_cluster(1)?;
    old.members[0].program = Some(etcd.clone());
    old.start_members(&[0])?;
    ctl(&old, 0, "put a 1")?;
    stop(&mut old, 0)?;

    let mut cluster = etcd_cluster(3)?;
    for n in ALL {
        let start = cluster.command(n)?;
        let shared = ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls="];
        let mut restore = Command::new(&etcdctl);
        restore.args(["snapshot", "restore", "--skip-hash-check"]).arg(old.members[0].data_dir.join("member/snap/db"));
        restore
            .args(start.get_args().filter(|flag| shared.iter().any(|name| flag.to_string_lossy().starts_with(*name))));
        stdout_of(restore)?;
        cluster.members[n].program = Some(etcd.clone());
    }
    cluster.start_members(&[0, 1])?;
    retry_until_ok(|| ctl(&cluster, 0, "put b 1"))?;
    [0, 1].into_iter().try_for_each(|n| cluster.kill(n))?;

    assert_eq!(succeeds(&cluster, 0, "check")?.matches(", voter, ").count(), 3);
    cluster.members.iter_mut().for_each(|member| member.program = None);
    start_as(&mut cluster, Kind::Conclave, &ALL)?;
    assert_eq!(keys(&cluster, 2)?, "a b");
    assert_eq!(ctl(&cluster, 2, "member list")?.lines().count(), 3);
    Ok(())
}

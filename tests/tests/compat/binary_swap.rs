//! Conclave starts on the data directories that etcd and etcdutl leave behind.

mod commands;
mod older_clients;
mod older_versions;

use std::{fs, os::unix::fs::FileExt, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    drop_in::{Started, retry_until_ok},
    etcdctl::Bare,
    process::{Kind, free_ports, peers, run_to_end, stdout_of},
    secured::TestCerts,
};
use serde_json::Value;

const ALL: [usize; 3] = [0, 1, 2];

/// Runs etcdctl as root against member `n`.
fn ctl(cluster: &Cluster, n: usize, command: &str) -> Result<String> {
    let mut arguments: Vec<_> = ["--user=root:r", "--dial-timeout=30s", "--command-timeout=30s"]
        .into_iter()
        .chain(command.split(' '))
        .collect();
    let secure = format!("--endpoints=https://{}", cluster.members[n].client);
    if cluster.members[n].scheme == "https" {
        arguments.extend([secure.as_str(), "--insecure-skip-tls-verify"]);
    }
    let output = Bare::new(cluster.members[n].client).succeed(arguments, "\nput t1 1\nput t2 2\n\n\n");
    output.map_err(|error| anyhow::anyhow!("{error}\n{}", cluster.logs()))
}

fn etcd_cluster(size: usize) -> Result<Cluster> {
    let mut cluster = Cluster::plan(Kind::Etcd, size, 1)?;
    cluster.members.iter_mut().for_each(|member| member.flags.push("--bcrypt-cost=4".to_owned()));
    Ok(cluster)
}

/// Issues every kind of request that etcd logs, and one that it rejects when applying it.
fn populate(cluster: &Cluster) -> Result<()> {
    let run = |script: &str| script.split(", ").try_for_each(|command| ctl(cluster, 0, command).map(drop));
    run("put a 1, put a 2, put b 1, compact 3, del b, txn, user add root:r, user grant-role root root, auth enable")?;
    run(
        "user add u:p, role add w, role grant-permission w readwrite u, role grant-permission w read a, user grant-role u w",
    )?;
    run("role revoke-permission w a, user add x --no-password, role add x, user grant-role x x, user revoke-role x x")?;
    run("role delete x, user delete x, put u 1 --user=u:p")?;
    ensure!(ctl(cluster, 0, "put forbidden 1 --user=u:p").is_err());
    let grant = || anyhow::Ok(ctl(cluster, 0, "lease grant 3600")?.split(' ').nth(1).context("a lease ID")?.to_owned());
    let (kept, revoked) = (grant()?, grant()?);
    run(&format!("put kept 1 --lease={kept}, put revoked 1 --lease={revoked}, lease revoke {revoked}"))
}

/// Everything that must survive, as member `n` reports it.
fn observe(cluster: &Cluster, n: usize) -> Result<Vec<String>> {
    let mut seen = Vec::new();
    for revision in [0, 4, 6] {
        let mut range: Value =
            serde_json::from_str(&ctl(cluster, n, &format!("get --from-key a --rev={revision} -w json"))?)?;
        range["header"]["raft_term"].take();
        seen.push(range.to_string());
    }
    for command in ["member list", "lease list", "user list", "role get w", "get u --user=u:p"] {
        seen.push(ctl(cluster, n, command)?);
    }
    let hashes: Value = serde_json::from_str(&ctl(cluster, n, "endpoint hashkv -w json")?)?;
    seen.push(hashes[0]["HashKV"]["hash"].as_u64().context("a hash")?.to_string());
    ensure!(ctl(cluster, n, "get a --user=u:p").is_err(), "permissions are not enforced");
    Ok(seen)
}

fn stop(cluster: &mut Cluster, n: usize) -> Result<()> {
    cluster.members[n].server.take().context("the member runs")?.stop().map(drop)
}

/// Stops three members, so that only members 1 and 2 have `key`.
fn stop_with_member_0_behind(cluster: &mut Cluster, key: &str) -> Result<()> {
    stop(cluster, 0)?;
    // Member 0 may have led, and etcd fails the requests that overlap an election. A read shows that it is over.
    ensure!(commands::keys(cluster, 1)?.is_empty());

    ctl(cluster, 1, &format!("put {key} 1"))?;
    [1, 2].into_iter().try_for_each(|n| cluster.kill(n))
}

fn start_as(cluster: &mut Cluster, kind: Kind, members: &[usize]) -> Result<()> {
    cluster.kind = kind;
    cluster.start_members(members)
}

/// The command that starts `program` with all flags of member `n`.
fn command_as(cluster: &Cluster, n: usize, program: &Path) -> Result<Command> {
    let mut command = Command::new(program);
    command.args(cluster.command(n)?.get_args()).args(&cluster.members[n].flags);
    Ok(command)
}

fn checksums(data_dir: &Path) -> Result<String> {
    let mut find = Command::new("find");
    find.arg(data_dir.join("member")).args(["-type", "f", "-exec", "cksum", "{}", "+"]);
    Ok(run_to_end(find)?.stdout)
}

/// Returns the log of the rejected start.
fn assert_rejected(cluster: &Cluster, reason: &str) -> Result<String> {
    let ended = run_to_end(cluster.command(0)?)?;
    ensure!(ended.status.code() == Some(78) && ended.stderr.contains(reason), "{ended:?}");
    Ok(ended.stderr)
}

#[test]
fn three_members_keep_their_data_and_ids() -> Result<()> {
    let (mut cluster, certs) = (etcd_cluster(3)?, TestCerts::new()?);
    cluster.secure(&certs.ca, &certs.good);
    cluster.start_members(&ALL)?;
    populate(&cluster)?;
    let before = ALL.map(|n| observe(&cluster, n));
    ALL.into_iter().try_for_each(|n| stop(&mut cluster, n))?;
    let files = ALL.map(|n| checksums(&cluster.members[n].data_dir));
    cluster.kind = Kind::Conclave;
    cluster.start_members(&ALL)?;
    for (n, (before, files)) in before.into_iter().zip(files).enumerate() {
        assert_eq!(retry_until_ok(|| observe(&cluster, n))?, before?);
        assert_eq!(checksums(&cluster.members[n].data_dir)?, files?);
    }
    for n in ALL {
        stop(&mut cluster, n)?;
        retry_until_ok(|| ctl(&cluster, (n + 1) % 3, "put after 1"))?;
        cluster.start_members(&[n])?;
    }
    Ok(())
}

#[test]
fn a_lagging_member_waits_for_a_majority_and_loses_no_write() -> Result<()> {
    let mut cluster = etcd_cluster(3)?;
    for member in &mut cluster.members {
        member.flags.push(format!("--wal-dir={}-wal", member.data_dir.display()));
    }
    cluster.start_members(&ALL)?;
    stop_with_member_0_behind(&mut cluster, "late")?;
    cluster.kind = Kind::Conclave;
    assert_rejected(&cluster, "set the --wal-dir that etcd used")?;
    let (metrics, _) = free_ports()?;
    let mut alone = command_as(&cluster, 0, &Kind::Conclave.program()?)?;
    alone.arg(format!("--listen-metrics-urls=http://{metrics}"));
    let mut alone = Started::new(alone)?;
    alone.until("waiting for the other etcd members")?;
    commands::assert_is_starting(metrics, "waiting for the other etcd members")?;
    ensure!(alone.stop()?.success() && !cluster.members[0].data_dir.join("proxy").exists());

    cluster.start_members(&[0, 1])?;
    assert_eq!(commands::keys(&cluster, 0)?, "late");
    // The last member counts towards the quorum from its first start.
    cluster.kill(1)?;
    commands::assert_etcd_is_blocked(&cluster, 1)?;
    cluster.start_members(&[2])?;
    assert_eq!(commands::keys(&cluster, 2)?, "late");
    Ok(())
}

#[test]
fn the_wal_tail_is_replayed_across_kills_and_etcd_remains_a_way_back() -> Result<()> {
    let mut cluster = etcd_cluster(1)?;
    let dir = cluster.members[0].data_dir.clone();
    cluster.start_members(&[0])?;
    stop(&mut cluster, 0)?;
    let empty = fs::read(dir.join("member/snap/db"))?;
    cluster.start_members(&[0])?;
    populate(&cluster)?;
    ctl(&cluster, 0, "member add l --learner --peer-urls=http://127.0.0.1:1")?;
    let before = observe(&cluster, 0)?;
    cluster.kill(0)?;
    // Now every write is only in the WAL.
    fs::write(dir.join("member/snap/db"), empty)?;

    cluster.kind = Kind::Conclave;
    let wal = fs::File::options()
        .read(true)
        .write(true)
        .open(dir.join("member/wal/0000000000000000-0000000000000000.wal"))?;
    let mut intact = [0; 16];
    wal.read_exact_at(&mut intact, 1024)?;
    wal.write_all_at(&[0xff; 16], 1024)?;
    assert_rejected(&cluster, "fails its checksum")?;
    wal.write_all_at(&intact, 1024)?;
    // The kernel kills the process when a file outgrows the limit: first in the store, then in the Raft log.
    for bytes in [2_000, 1_000_000] {
        let (server, mut limited) = (cluster.command(0)?, Command::new("prlimit"));
        limited.args(["--core=0", &format!("--fsize={bytes}")]).arg(server.get_program()).args(server.get_args());
        let ended = run_to_end(limited)?;
        assert!(!ended.status.success() && dir.join("unfinished").exists(), "{ended:?}");
    }
    for kind in [Kind::Conclave, Kind::Conclave, Kind::Etcd] {
        if kind == Kind::Etcd {
            commands::succeeds(&cluster, 0, "rollback --discard-writes")?;
        }
        cluster.kind = kind;
        cluster.start_members(&[0])?;
        assert_eq!(observe(&cluster, 0)?, before, "{}", kind.name());
        stop(&mut cluster, 0)?;
    }
    Ok(())
}

#[test]
fn three_members_start_after_etcdutl_restore() -> Result<()> {
    let old = Cluster::start(Kind::Conclave, 1, 1)?;
    let snapshot = old.members[0].data_dir.with_extension("db");
    ctl(&old, 0, "put a 1")?;
    ctl(&old, 0, &format!("snapshot save {}", snapshot.display()))?;
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    for n in ALL {
        let (server, mut restore) = (cluster.command(n)?, Command::new(peers()?.join("etcdutl")));
        let shared = ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls="];
        restore.args(["snapshot", "restore", "--bump-revision=1000", "--mark-compacted"]).arg(&snapshot);
        restore
            .args(server.get_args().filter(|flag| shared.iter().any(|name| flag.to_string_lossy().starts_with(name))));
        stdout_of(restore)?;
    }
    cluster.start_members(&ALL)?;
    for n in ALL {
        let range: Value = serde_json::from_str(&retry_until_ok(|| ctl(&cluster, n, "get a -w json"))?)?;
        assert!(range["header"]["revision"] == 1002 && range["kvs"][0]["mod_revision"] == 2, "{range}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long: changes etcd's members twice"]
async fn a_learner_and_a_voter_that_never_started_join_the_converted_cluster() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Etcd, 2, &[]).await?;
    let learner = cluster.add(0, true).await?;
    let learner_id = cluster.has_started(0, learner).await?;
    let unstarted = cluster.plan_added(0, false).await?;
    ctl(&cluster, 0, "put a 1")?;
    ALL.into_iter().try_for_each(|n| cluster.kill(n))?;

    start_as(&mut cluster, Kind::Conclave, &ALL)?;
    cluster.start_members(&[unstarted])?;
    retry_until_ok(|| ctl(&cluster, 0, &format!("member promote {learner_id:x}")))?;
    cluster.kill(0)?;
    for n in [learner, unstarted] {
        assert_eq!(commands::keys(&cluster, n)?, "a");
    }
    cluster.kill(learner)?;
    commands::assert_etcd_is_blocked(&cluster, learner)
}

#[test]
#[ignore = "long: converts a cluster"]
fn members_with_self_signed_certificates_convert() -> Result<()> {
    let mut cluster = etcd_cluster(2)?;
    cluster.flags.extend(["--auto-tls", "--peer-auto-tls"].map(String::from));
    for member in &mut cluster.members {
        member.scheme = "https";
        member.initial_cluster = member.initial_cluster.replace("http://", "https://");
    }
    cluster.start_members(&[0, 1])?;
    ctl(&cluster, 0, "put a 1")?;
    [0, 1].into_iter().try_for_each(|n| cluster.kill(n))?;
    start_as(&mut cluster, Kind::Conclave, &[0, 1])?;
    assert_eq!(commands::keys(&cluster, 1)?, "a");
    Ok(())
}

#[test]
#[ignore = "long: sends a snapshot slowly"]
fn leases_do_not_run_while_the_converted_data_is_sent() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Etcd, 2, 1)?;
    for n in 0..80 {
        let value: String = (0..100_000).map(|_| rand::random_range('a'..='z')).collect();
        ctl(&cluster, 0, &format!("put {n} {value}"))?;
    }
    let lease = ctl(&cluster, 0, "lease grant 10")?.split(' ').nth(1).context("a lease ID")?.to_owned();
    ctl(&cluster, 0, &format!("put leased 1 --lease={lease}"))?;
    [0, 1].into_iter().try_for_each(|n| cluster.kill(n))?;

    // The transfer takes longer than the TTL.
    cluster.flags.push("--recovery-bytes-per-second=1048576".to_owned());
    start_as(&mut cluster, Kind::Conclave, &[0, 1])?;
    // An expiry that was proposed during the transfer is applied before this write.
    ctl(&cluster, 0, "put 0 after")?;
    assert_eq!(commands::keys(&cluster, 0)?, "leased");
    retry_until_ok(|| commands::keys(&cluster, 0)?.is_empty().then_some(()).context("the lease does not expire"))
}

#[test]
fn force_new_cluster_converts_the_last_member_alone() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Etcd, 2, 1)?;
    ctl(&cluster, 0, "put a 1")?;
    [0, 1].into_iter().try_for_each(|n| cluster.kill(n))?;
    cluster.kind = Kind::Conclave;
    cluster.members[1].flags.push("--force-new-cluster".to_owned());
    cluster.start_members(&[1])?;
    assert_eq!(ctl(&cluster, 1, "get a")?, "a\n1\n");
    assert_eq!(ctl(&cluster, 1, "member list")?.lines().count(), 1);
    Ok(())
}

#[test]
#[ignore = "long: downloads etcd 3.4 and 3.5, and builds 3.6"]
fn killed_clusters_of_older_releases_convert_under_their_old_flags() -> Result<()> {
    const FLAGS: [&str; 2] = ["--experimental-compaction-batch-limit=50", "--snapshot-count=10"];
    for release in ["etcd-3.6", "etcd-3.5", "etcd-3.4"] {
        let (mut cluster, program) = (etcd_cluster(3)?, super::applications::install(release)?);
        for member in &mut cluster.members {
            member.program = Some(program.clone());
            member.flags.extend(FLAGS.map(str::to_owned));
            member.flags.extend((release != "etcd-3.6").then(|| "--enable-v2".to_owned()));
        }
        cluster.start_members(&ALL)?;
        populate(&cluster)?;
        let before = observe(&cluster, 0)?;
        ALL.into_iter().try_for_each(|n| cluster.kill(n))?;
        cluster.kind = Kind::Conclave;
        cluster.members.iter_mut().for_each(|member| member.program = None);
        cluster.start_members(&ALL)?;
        assert_eq!(retry_until_ok(|| observe(&cluster, 0))?, before, "{release}");
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads etcd 3.4"]
fn a_transaction_that_only_older_releases_permit_is_not_dropped() -> Result<()> {
    let (mut cluster, etcd) = (etcd_cluster(1)?, super::applications::install("etcd-3.4")?);
    let database = cluster.members[0].data_dir.join("member/snap/db");
    cluster.members[0].program = Some(etcd);
    cluster.start_members(&[0])?;
    populate(&cluster)?;
    ctl(&cluster, 0, "role grant-permission w write blind")?;
    stop(&mut cluster, 0)?;
    let before = fs::read(&database)?;
    cluster.start_members(&[0])?;
    let arguments = ["txn", "--user=u:p", "--dial-timeout=30s", "--command-timeout=30s"];
    Bare::new(cluster.members[0].client).succeed(arguments, "\nput blind 1 --prev-kv\n\n\n")?;
    cluster.kill(0)?;
    fs::write(&database, before)?;
    cluster.kind = Kind::Conclave;
    assert_rejected(&cluster, "some etcd releases permit and others deny")?;

    cluster.start_members(&[0])?;
    ctl(&cluster, 0, "put any 1")?;
    stop(&mut cluster, 0)?;
    cluster.members[0].program = None;
    cluster.start_members(&[0])?;
    assert_eq!(ctl(&cluster, 0, "get blind")?, "blind\n1\n");
    Ok(())
}

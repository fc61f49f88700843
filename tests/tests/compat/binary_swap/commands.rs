//! `conclavectl conversion`, and the advice of each error that a conversion can end in.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    drop_in::{Started, retry_until_ok},
    etcdctl::Bare,
    http1::get,
    process::{CommandOutput, Kind, conclavectl, free_ports, run_to_end},
};
use serde_json::Value;

use super::{
    ALL, assert_rejected, checksums, command_as, ctl, etcd_cluster, start_as, stop, stop_with_member_0_behind,
};
use crate::procedures::killed_at;

/// Runs a command line in a shell, next to the data directory of member `n`.
fn shell(cluster: &Cluster, n: usize, line: &str) -> Result<CommandOutput> {
    let member = &cluster.members[n];
    let mut command = Command::new("sh");
    command.args(["-c", &line.replacen("conclavectl", "\"$0\"", 1)]).arg(conclavectl()?);
    command.env("CONCLAVECTL_ENDPOINTS", member.url()).current_dir(member.data_dir.parent().context("a parent")?);
    run_to_end(command)
}

fn conversion_line(cluster: &Cluster, n: usize, arguments: &str) -> String {
    format!("conclavectl conversion {arguments} --data-dir=\"{}\"", cluster.members[n].data_dir.display())
}

pub(super) fn succeeds(cluster: &Cluster, n: usize, arguments: &str) -> Result<String> {
    let ended = shell(cluster, n, &conversion_line(cluster, n, arguments))?;
    ensure!(ended.status.success(), "{ended:?}");
    Ok(ended.stdout)
}

pub(super) fn refuses(cluster: &Cluster, n: usize, arguments: &str, reason: &str) -> Result<String> {
    let ended = shell(cluster, n, &conversion_line(cluster, n, arguments))?;
    let printed = ended.stdout + &ended.stderr;
    ensure!(ended.status.code() == Some(1) && printed.contains(reason), "{arguments}: {printed}");
    Ok(printed)
}

/// Runs the command in `message` that starts with `start`, exactly as it is printed.
pub(super) fn follow_advice(cluster: &Cluster, n: usize, message: &str, start: &str) -> Result<String> {
    let advice = message.split('`').find(|part| part.starts_with(start)).context(message.to_owned())?;
    let ended = shell(cluster, n, advice)?;
    ensure!(ended.status.success(), "{advice}: {ended:?}");
    Ok(ended.stdout)
}

pub(super) fn assert_etcd_is_blocked(cluster: &Cluster, n: usize) -> Result<()> {
    let ended = run_to_end(command_as(cluster, n, &Kind::Etcd.program()?)?)?;
    let reasons = ["both member and proxy directories exist", "v2 http proxy has already been deprecated"];
    ensure!(!ended.status.success() && reasons.iter().any(|reason| ended.stderr.contains(reason)), "{ended:?}");
    Ok(())
}

pub(super) fn keys(cluster: &Cluster, n: usize) -> Result<String> {
    let listed = retry_until_ok(|| ctl(cluster, n, "get --from-key a --keys-only"))?;
    Ok(listed.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn spawn_conclave(cluster: &Cluster, n: usize) -> Result<Started> {
    Started::new(command_as(cluster, n, &Kind::Conclave.program()?)?)
}

#[test]
fn a_member_is_checked_converted_rolled_back_and_cleaned_up() -> Result<()> {
    let mut cluster = etcd_cluster(1)?;
    cluster.members[0].data_dir.set_file_name("etcd data");
    let dir = cluster.members[0].data_dir.clone();
    cluster.members[0].flags.push(format!("--wal-dir={}/member/wal", dir.display()));
    start_as(&mut cluster, Kind::Etcd, &[0])?;
    ctl(&cluster, 0, "put old 1")?;

    let message = refuses(&cluster, 0, "check", "etcd is still running")?;
    follow_advice(&cluster, 0, &message, "conclavectl snapshot save")?;
    let report = follow_advice(&cluster, 0, &message, "conclavectl conversion check")?;
    assert!(report.contains("revision 2, 1 keys") && report.contains("Blockers: none"), "{report}");
    stop(&mut cluster, 0)?;
    let files = checksums(&dir)?;
    fs::write(dir.join("log"), "another program's")?;
    let printed = refuses(&cluster, 0, "check -w json", "move `log` away")?;
    let report: Value = serde_json::from_str(printed.lines().next().context("no report")?)?;
    assert!(report["store_bytes"].as_u64() > Some(0) && report["seconds"].as_f64() > Some(0.0), "{report}");
    succeeds(&cluster, 0, "abandon")?;
    fs::remove_file(dir.join("log"))?;
    refuses(&cluster, 0, "cleanup", "has not seen the conversion commit")?;

    start_as(&mut cluster, Kind::Conclave, &[0])?;
    ["put discarded 1", "put discarded 2"].into_iter().try_for_each(|line| ctl(&cluster, 0, line).map(drop))?;
    refuses(&cluster, 0, "rollback --discard-writes", "Stop the member first")?;
    stop(&mut cluster, 0)?;
    assert_etcd_is_blocked(&cluster, 0)?;
    let help = follow_advice(&cluster, 0, &fs::read_to_string(dir.join("proxy"))?, "conclavectl help")?;
    assert!(help.contains("conclavectl conversion rollback"), "{help}");
    refuses(&cluster, 0, "rollback --discard-writes --wal-dir=elsewhere", "no WAL files")?;
    let message = refuses(&cluster, 0, "abandon", "discards 2 revisions after revision 2,")?;
    follow_advice(&cluster, 0, &message, "conclavectl conversion rollback")?;
    assert_eq!((checksums(&dir)?, fs::read_dir(&dir)?.count()), (files, 1));

    start_as(&mut cluster, Kind::Conclave, &[0])?;
    let other = Cluster::start(Kind::Etcd, 1, 1)?;
    let other_wal = other.members[0].data_dir.join("member/wal");
    refuses(&cluster, 0, &format!("cleanup --wal-dir={}", other_wal.display()), "does not hold this member's WAL")?;
    succeeds(&cluster, 0, "cleanup --wal-dir='etcd data/member/wal'")?;
    ctl(&cluster, 0, "put new 1")?;
    cluster.kill(0)?;
    assert_etcd_is_blocked(&cluster, 0)?;
    refuses(&cluster, 0, "rollback --discard-writes", "holds no etcd data")?;
    start_as(&mut cluster, Kind::Conclave, &[0])?;
    assert_eq!((keys(&cluster, 0)?.as_str(), dir.join("member").exists()), ("new old", false));
    Ok(())
}

#[test]
#[ignore = "long: starts a member four times"]
fn a_recovered_member_with_a_wal_dir_is_cleaned_up() -> Result<()> {
    let mut cluster = etcd_cluster(1)?;
    let dir = cluster.members[0].data_dir.clone();
    let wal_dir = dir.with_extension("wal");
    let flag = format!("--wal-dir={}", wal_dir.display());
    cluster.members[0].flags.push(flag.clone());
    for (kind, line) in [(Kind::Etcd, "put a 1"), (Kind::Conclave, "put b 1")] {
        start_as(&mut cluster, kind, &[0])?;
        ctl(&cluster, 0, line)?;
        stop(&mut cluster, 0)?;
    }

    let ended = shell(&cluster, 0, &format!("conclavectl recover --new-cluster --data-dir='{}'", dir.display()))?;
    ensure!(ended.status.success(), "{ended:?}");
    cluster.start_members(&[0])?;
    succeeds(&cluster, 0, &format!("cleanup {flag}"))?;
    cluster.kill(0)?;
    cluster.start_members(&[0])?;
    assert_eq!(keys(&cluster, 0)?, "a b");
    Ok(())
}

#[test]
fn a_write_that_etcd_may_have_denied_is_not_replayed() -> Result<()> {
    let mut cluster = etcd_cluster(1)?;
    cluster.members[0].flags.push("--backend-batch-interval=1h".to_owned());
    start_as(&mut cluster, Kind::Etcd, &[0])?;
    let script = "user add root:r, user grant-role root root, user add u:p, role add w, user grant-role u w, \
                  role grant-permission w read c, role grant-permission w read d --from-key, \
                  role grant-permission w write b, auth enable";
    script.split(", ").try_for_each(|line| ctl(&cluster, 0, line).map(drop))?;
    let arguments = ["txn", "--user=u:p", "--dial-timeout=30s", "--command-timeout=30s"];
    let printed = Bare::new(cluster.members[0].client).run(&arguments, "\nput b 1\nget d b\n\n\n")?;
    ensure!(printed.errors.concat().contains("permission denied"), "{printed:?}");
    cluster.kill(0)?;

    refuses(&cluster, 0, "check", "a transaction with an empty range")?;
    cluster.kind = Kind::Conclave;
    let message = assert_rejected(&cluster, "a transaction with an empty range")?;
    follow_advice(&cluster, 0, &message, "conclavectl conversion abandon")?;
    start_as(&mut cluster, Kind::Etcd, &[0])?;
    ctl(&cluster, 0, "put any 1")?;
    stop(&mut cluster, 0)?;
    start_as(&mut cluster, Kind::Conclave, &[0])?;
    assert_eq!(keys(&cluster, 0)?, "any");
    Ok(())
}

#[test]
fn a_member_that_missed_a_rollback_does_not_bring_its_data_back() -> Result<()> {
    let mut cluster = etcd_cluster(3)?;
    start_as(&mut cluster, Kind::Etcd, &ALL)?;
    ctl(&cluster, 0, "put old 1")?;
    ALL.into_iter().try_for_each(|n| cluster.kill(n))?;
    start_as(&mut cluster, Kind::Conclave, &[1, 2])?;
    ctl(&cluster, 2, "put discarded 1")?;
    [1, 2].into_iter().try_for_each(|n| cluster.kill(n))?;

    succeeds(&cluster, 1, "rollback --discard-writes")?;
    start_as(&mut cluster, Kind::Etcd, &[0, 1])?;
    ["put new 1", "put new 2"].into_iter().try_for_each(|line| ctl(&cluster, 0, line).map(drop))?;
    [0, 1].into_iter().try_for_each(|n| cluster.kill(n))?;

    let _outdated = spawn_conclave(&cluster, 2)?;
    let mut first = spawn_conclave(&cluster, 0)?;
    first.until("etcd has served since its conversion")?;
    start_as(&mut cluster, Kind::Conclave, &[1])?;
    assert_eq!(keys(&cluster, 1)?, "new old");
    Ok(())
}

/// Leaves three stopped members with the key `old`. Member 1 has converted, with the vote of member 0, but has not
/// committed. Returns the log line of that vote.
fn stop_before_the_commit(cluster: &mut Cluster) -> Result<String> {
    start_as(cluster, Kind::Etcd, &ALL)?;
    stop_with_member_0_behind(cluster, "old")?;

    let mut voter = spawn_conclave(cluster, 0)?;
    // This flag ends the winner after its conversion, before it runs Raft.
    let mut winner = Command::new(Kind::Conclave.program()?);
    let flags = cluster.command(1)?;
    winner.args(flags.get_args().filter(|flag| !flag.to_string_lossy().starts_with("--initial-cluster")));
    winner.args(["--resume", "--expect-cluster-id=1"]);
    let ended = run_to_end(winner)?;
    ensure!(ended.stderr.contains("converted the etcd data directory"), "{ended:?}");
    refuses(cluster, 0, "abandon", "Stop the member first")?;
    voter.until("voted for another member")
}

#[test]
#[ignore = "long: converts one cluster twice"]
fn the_winner_of_an_abandoned_conversion_does_no_harm_when_it_returns() -> Result<()> {
    let mut cluster = etcd_cluster(3)?;
    let vote = stop_before_the_commit(&mut cluster)?;
    [0, 1].into_iter().try_for_each(|n| assert_etcd_is_blocked(&cluster, n))?;
    refuses(&cluster, 1, "cleanup", "has not seen the conversion commit")?;
    follow_advice(&cluster, 0, &vote, "conclavectl conversion abandon")?;
    start_as(&mut cluster, Kind::Etcd, &[0, 2])?;
    ctl(&cluster, 0, "put later 1")?;
    [0, 2].into_iter().try_for_each(|n| cluster.kill(n))?;

    let mut outdated = spawn_conclave(&cluster, 1)?;
    outdated.until("now serving peer")?;
    ensure!(!Bare::new(cluster.members[1].client).run(&["put", "alone", "1", "--command-timeout=2s"], "")?.success);
    start_as(&mut cluster, Kind::Conclave, &[0, 2])?;
    outdated.until("the cluster was created twice")?;
    drop(outdated);

    succeeds(&cluster, 1, "abandon")?;
    start_as(&mut cluster, Kind::Conclave, &[1])?;
    for n in ALL {
        assert_eq!(keys(&cluster, n)?, "later old");
    }
    Ok(())
}

#[test]
#[ignore = "long: waits for elections that must not succeed"]
fn members_without_the_converted_data_never_serve() -> Result<()> {
    let mut cluster = etcd_cluster(3)?;
    stop_before_the_commit(&mut cluster)?;
    // The winner announces its data, but does not campaign in time.
    cluster.members[1]
        .flags
        .extend(["--election-timeout=50000", "--initial-election-tick-advance=false"].map(String::from));
    let winner = spawn_conclave(&cluster, 1)?;
    let mut followers = [spawn_conclave(&cluster, 0)?, spawn_conclave(&cluster, 2)?];
    followers.iter_mut().try_for_each(|follower| follower.until("now serving peer").map(drop))?;
    drop(winner);
    for arguments in [["put", "a", "1"], ["get", "old", "--consistency=s"]] {
        ensure!(!Bare::new(cluster.members[2].client).run(&arguments, "")?.success, "{arguments:?}");
    }
    drop(followers);

    cluster.members[2].flags.push("--force-new-cluster".to_owned());
    let message = run_to_end(command_as(&cluster, 2, &Kind::Conclave.program()?)?)?.stderr;
    follow_advice(&cluster, 2, &message, "conclavectl conversion abandon")?;
    start_as(&mut cluster, Kind::Conclave, &[2])?;
    assert_eq!(keys(&cluster, 2)?, "old");
    Ok(())
}

#[test]
#[ignore = "long: restarts a member for each sync"]
fn a_crash_at_any_sync_leaves_the_directory_to_one_program() -> Result<()> {
    let mut cluster = etcd_cluster(1)?;
    let dir = cluster.members[0].data_dir.clone();
    start_as(&mut cluster, Kind::Etcd, &[0])?;
    ctl(&cluster, 0, "put old 1")?;
    cluster.kill(0)?;

    let mut interrupted_rollbacks = 0;
    for nth in 1..100 {
        cluster.members[0].under = killed_at("fsync", nth);
        let survived = start_as(&mut cluster, Kind::Conclave, &[0]).is_ok();
        cluster.members[0].server = None;
        cluster.members[0].under.clear();
        if dir.join("identity").exists() {
            assert_etcd_is_blocked(&cluster, 0)?;
        }
        start_as(&mut cluster, Kind::Conclave, &[0])?;
        assert_eq!(keys(&cluster, 0)?, "old");
        cluster.kill(0)?;

        let rollback = conversion_line(&cluster, 0, "rollback --discard-writes");
        shell(&cluster, 0, &format!("{} {rollback}", killed_at("unlinkat", nth).join(" ")))?;
        if dir.join("etcd-conversion").exists() {
            interrupted_rollbacks += 1;
            assert_etcd_is_blocked(&cluster, 0)?;
            let message = assert_rejected(&cluster, "a return to etcd was interrupted")?;
            follow_advice(&cluster, 0, &message, "conclavectl conversion abandon")?;
        }
        if survived {
            ensure!(nth > 10 && interrupted_rollbacks > 3, "{nth} starts, {interrupted_rollbacks} rollbacks");
            return Ok(());
        }
    }
    anyhow::bail!("no start survived")
}

#[test]
fn a_member_that_waits_for_others_is_live_but_not_ready() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 5, 1)?;
    for (n, state, phase) in [(0, "new", "waiting for the other members"), (1, "existing", "joining the cluster")] {
        let (metrics, _) = free_ports()?;
        cluster.members[n].flags =
            vec![format!("--listen-metrics-urls=http://{metrics}"), format!("--initial-cluster-state={state}")];
        cluster.spawn(n)?;
        assert_is_starting(metrics, phase)?;
    }
    assert_is_starting(cluster.members[1].client, "joining the cluster")
}

pub(super) fn assert_is_starting(address: std::net::SocketAddr, phase: &str) -> Result<()> {
    for (path, status, text) in [
        ("/readyz", 503, phase),
        ("/health", 503, phase),
        ("/health?exclude=NOSPACE&serializable=true", 200, "true"),
        ("/livez", 200, "ok"),
        ("/metrics", 200, "etcd_server_has_leader 0"),
    ] {
        retry_until_ok(|| {
            let (found, body) = get(address, path)?;
            ensure!(found == status && body.contains(text), "{path}: {found}\n{body}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_check_names_a_member_that_cannot_be_dialled() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Etcd, 3, Vec::new())?;
    ctl(&cluster, 0, "put key 1")?;
    ensure!(shell(&cluster, 0, "conclavectl snapshot save check.db")?.status.success());
    succeeds(&cluster, 0, "check --snapshot=check.db")?;

    let (elsewhere, _) = free_ports()?;
    cluster.kill(2)?;
    cluster.members[2].flags.push(format!("--listen-peer-urls=http://{elsewhere}"));
    cluster.spawn(2)?;
    let blocker = format!("does not answer at {}", cluster.members[2].peer_url());
    refuses(&cluster, 0, "check --snapshot=check.db", &blocker)?;

    cluster.kill(0)?;
    assert!(succeeds(&cluster, 0, "check")?.contains("the peer URLs were not tried"));
    Ok(())
}

//! Rebuilds lost clusters from a backup and from the last member, using the real binaries.
//!
//! The `restore` module's unit tests cover damaged files and individual tables.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_node::datadir::{DataDir, DataDirError, Opened};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, Layout, MemberAddresses, eventually},
    etcdctl::Bare,
    process::{CommandOutput, Kind, Process, conclavectl, free_ports, peers, run_to_end},
};
use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const BUMP: i64 = 1_000_000_000;
/// Default number of crash points. Set `CONCLAVE_CRASH_POINTS` to a number or `all` for more.
const SAMPLE: usize = 5;

fn ctl(args: &[&str]) -> Result<CommandOutput> {
    let mut command = Command::new(conclavectl()?);
    command.args(args);
    run_to_end(command)
}

fn done(args: &[&str]) -> Result<String> {
    let ended = ctl(args)?;
    ensure!(ended.status.success(), "{args:?}: {}", ended.stderr);
    Ok(ended.stdout)
}

fn assert_rejected(args: &[&str]) -> Result<String> {
    let ended = ctl(args)?;
    ensure!(!ended.status.success(), "{args:?} succeeded: {}", ended.stdout);
    Ok(ended.stderr)
}

/// Uses persistent directories and no proxies, so that a port is open only while its member runs.
fn configure(dir: &Path, size: usize, seed: u64) -> Result<Cluster> {
    let addresses = |_| free_ports().map(|(client, peer)| MemberAddresses { client, peer, under: Vec::new() });
    let places = (0..size).map(addresses).collect::<Result<_>>()?;
    let (flags, dir) = (Vec::new(), Some(dir.to_owned()));
    Cluster::configure(&Layout { kind: Kind::Conclave, size, seed, flags, dir, addresses: places })
}

fn all_of(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.members.len()).collect()
}

fn kill_all(cluster: &mut Cluster) -> Result<()> {
    for n in all_of(cluster) {
        if cluster.members[n].server.is_some() {
            cluster.kill(n)?;
        }
    }
    Ok(())
}

/// Returns the arguments that restore member `n`.
fn restore(cluster: &Cluster, n: usize, file: &str, token: &str) -> Vec<String> {
    let named = |n: usize| format!("{}=http://{}", cluster.members[n].name, cluster.members[n].advertise);
    let initial: Vec<_> = all_of(cluster).into_iter().map(named).collect();
    let member = &cluster.members[n];
    vec![
        "snapshot".to_owned(),
        "restore".to_owned(),
        file.to_owned(),
        format!("--data-dir={}", member.data_dir.display()),
        format!("--name={}", member.name),
        format!("--initial-cluster={}", initial.join(",")),
        format!("--initial-advertise-peer-urls=http://{}", member.advertise),
        format!("--initial-cluster-token={token}"),
    ]
}

fn words(args: &[String]) -> Vec<&str> {
    args.iter().map(String::as_str).collect()
}

async fn put(client: &mut Client, key: &str, value: &str, lease: i64) -> Result<i64> {
    let request =
        pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..Default::default() };
    let response = in_time("put response", client.kv.put(request)).await??;
    Ok(response.into_inner().header.context("missing header")?.revision)
}

async fn range(client: &mut Client, revision: i64) -> Result<pb::RangeResponse, tonic::Status> {
    let request = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..Default::default() };
    Ok(client.kv.range(request).await?.into_inner())
}

/// Writes overwritten and deleted keys, a compaction and a lease, and returns all keys.
async fn fill(url: &str) -> Result<pb::RangeResponse> {
    let mut client = Client::connect(url).await?;
    let lease = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 3_600, id: 77 }).await?.into_inner().id;
    put(&mut client, "leased", "x", lease).await?;
    for n in 0..200 {
        put(&mut client, &format!("key{}", n % 70), &format!("value {n}"), 0).await?;
    }
    let gone = pb::DeleteRangeRequest { key: "key1".into(), range_end: "key2".into(), ..Default::default() };
    client.kv.delete_range(gone).await?;
    client.kv.compact(pb::CompactionRequest { revision: 100, physical: false }).await?;
    Ok(range(&mut client, 0).await?)
}

/// Checks that all keys are restored, old revisions are rejected, and writes succeed.
async fn check(url: &str, before: &pb::RangeResponse) -> Result<()> {
    let old = before.header.as_ref().context("missing header")?;
    let mut client = Client::connect(url).await?;
    let after = eventually("response", async || Ok(range(&mut Client::connect(url).await?, 0).await?)).await?;
    let header = after.header.context("missing header")?;
    ensure!(after.kvs == before.kvs, "the restored keys differ");
    ensure!(header.revision >= old.revision + BUMP, "revision {} after {}", header.revision, old.revision);
    ensure!(header.cluster_id != old.cluster_id && header.member_id != old.member_id, "the IDs did not change");
    let past = range(&mut client, old.revision).await.err().context("a read at an old revision succeeded")?;
    ensure!(past.message() == "etcdserver: mvcc: required revision has been compacted", "{past}");

    let start_revision = header.revision;
    for (from, reported) in [(old.revision + 1, start_revision), (start_revision, 0)] {
        let (requests, mut responses) = client.watch_stream();
        let create = pb::WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: from,
            ..Default::default()
        };
        let request = pb::watch_request::RequestUnion::CreateRequest(create);
        requests.send(pb::WatchRequest { request_union: Some(request) }).await?;
        let created = in_time("response", responses.message()).await??.context("no response")?;
        ensure!(created.created, "{created:?}");
        if reported > 0 {
            let canceled = in_time("watch cancellation", responses.message()).await??.context("no response")?;
            ensure!(canceled.canceled && canceled.compact_revision == reported, "{canceled:?}");
        } else {
            let revision = put(&mut client, "after", "x", 0).await?;
            ensure!(revision == header.revision + 1, "revision {revision}");
            let event = in_time("watch event", responses.message()).await??.context("no response")?;
            let first = event.events.first().and_then(|event| event.kv.clone()).context("watch event")?;
            ensure!(first.mod_revision == start_revision + 1, "{first:?}");
        }
    }
    let remaining =
        client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 77, keys: true }).await?.into_inner();
    ensure!(remaining.ttl > 3_500 && remaining.keys == ["leased"], "{remaining:?}");
    Ok(())
}

#[tokio::test]
async fn one_member_is_restored_from_a_backup() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = configure(dir.path(), 1, 1)?;
    cluster.start_members(&[0])?;
    let before = fill(&cluster.members[0].url()).await?;
    let backup = dir.path().join("backup");
    // etcdctl can save the snapshot too.
    Bare::new(cluster.members[0].client).succeed(["snapshot", "save", &backup.display().to_string()], "")?;
    let args = restore(&cluster, 0, &backup.display().to_string(), "t");
    let text = assert_rejected(&words(&args))?;
    ensure!(text.contains("already in use"), "{text}");
    kill_all(&mut cluster)?;
    let text = assert_rejected(&words(&args))?;
    ensure!(text.contains("already contains a member"), "{text}");
    fs::remove_dir_all(&cluster.members[0].data_dir)?;
    let text = done(&words(&args))?;
    ensure!(text.contains("of the new cluster"), "{text}");
    cluster.start_members(&[0])?;
    check(&cluster.members[0].url(), &before).await?;
    // The restored member restarts normally.
    cluster.kill(0)?;
    cluster.start_members(&[0])?;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    let again = range(&mut client, 0).await?;
    ensure!(again.count == before.count + 1, "{} keys", again.count);
    Ok(())
}

#[tokio::test]
async fn three_members_are_restored_from_a_backup() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = configure(dir.path(), 3, 2)?;
    cluster.start_members(&[0, 1, 2])?;
    let before = fill(&cluster.members[0].url()).await?;
    let backup = dir.path().join("backup").display().to_string();
    cluster.caught_up().await?;
    done(&["snapshot", "save", "--archive", &backup, &format!("--endpoints={}", cluster.members[1].client)])?;
    kill_all(&mut cluster)?;
    for n in 0..3 {
        fs::remove_dir_all(&cluster.members[n].data_dir)?;
        done(&words(&restore(&cluster, n, &backup, "second")))?;
    }
    cluster.start_members(&[0, 1, 2])?;
    check(&cluster.members[0].url(), &before).await?;
    cluster.wait_converged().await?;

    // A member that restores again after losing its disk must not rejoin the cluster.
    cluster.kill(2)?;
    fs::remove_dir_all(&cluster.members[2].data_dir)?;
    done(&words(&restore(&cluster, 2, &backup, "second")))?;
    cluster.spawn(2)?;
    ends_with(&mut cluster, 2, 78).await?;
    // Nor one that was restored to another cluster.
    fs::remove_dir_all(&cluster.members[2].data_dir)?;
    done(&words(&restore(&cluster, 2, &backup, "third")))?;
    cluster.spawn(2)?;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    put(&mut client, "still", "here", 0).await?;
    assert_logged(&cluster, 2, "it belongs to another cluster").await?;
    assert_logged(&cluster, 2, "first start is waiting for more initial members").await
}

async fn assert_logged(cluster: &Cluster, n: usize, text: &str) -> Result<()> {
    cluster.members[n].server.as_ref().context("the member is not running")?.wait_for_log(text).await
}

async fn ends_with(cluster: &mut Cluster, n: usize, code: i32) -> Result<()> {
    let server = cluster.members[n].server.as_mut().context("the member was not started")?;
    let mut status = None;
    let mut ticker = tokio::time::interval(std::time::Duration::from_millis(20));
    let end = async {
        while status.is_none() {
            ticker.tick().await;
            status = server.ended()?;
        }
        Ok::<_, anyhow::Error>(())
    };
    in_time("exit of the rejected member", end).await.with_context(|| server.log())??;
    let log = server.log();
    cluster.members[n].server = None;
    ensure!(status.and_then(|status| status.code()) == Some(code), "{status:?}\n{log}");
    Ok(())
}

#[tokio::test]
async fn the_last_member_becomes_a_cluster() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = configure(dir.path(), 3, 3)?;
    cluster.start_members(&[0, 1, 2])?;
    let before = fill(&cluster.members[0].url()).await?;
    cluster.caught_up().await?;
    let status = Client::connect(&cluster.members[0].url()).await?.maintenance.status(pb::StatusRequest {}).await?;
    let lost = format!("{:x}", status.into_inner().header.context("missing header")?.cluster_id);
    check_rejected_with_survivors(&mut cluster).await?;
    let data = format!("--data-dir={}", cluster.members[2].data_dir.display());
    let anyway = ["recover", "--new-cluster", &data, "--yes-the-others-are-gone"];
    fs::remove_dir_all(&cluster.members[0].data_dir)?;
    let recover = |id: &str, succeeds: bool, expected: &str| {
        let mut command = Command::new(conclavectl()?);
        command.args(anyway).env("CONCLAVECTL_LOST_CLUSTER_ID", id);
        let ended = run_to_end(command)?;
        let text = ended.stdout + &ended.stderr;
        ensure!(ended.status.success() == succeeds && text.contains(expected), "{text}");
        Ok(())
    };
    recover("xyz", false, "hexadecimal")?;
    recover(&lost, true, "the only one of the new cluster")?;
    recover(&lost, true, "already recovered")?;
    cluster.start_members(&[2])?;
    check(&cluster.members[2].url(), &before).await?;
    let mut client = Client::connect(&cluster.members[2].url()).await?;
    let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    ensure!(list.members.len() == 1, "{list:?}");

    // One of the old members comes back.
    cluster.spawn(1)?;
    assert_logged(&cluster, 1, "it belongs to another cluster").await?;
    put(&mut client, "and", "on", 0).await?;
    let old = Client::connect(&cluster.members[1].url()).await;
    if let Ok(mut old) = old {
        let status = old.maintenance.status(pb::StatusRequest {}).await?.into_inner();
        ensure!(status.leader == 0, "it found a leader: {status:?}");
    }
    cluster.kill(1)?;

    grows(&mut cluster, dir.path(), before.count + 2).await?;

    // A late duplicate changes nothing, but the loss of the new cluster can be recovered.
    cluster.kill(2)?;
    recover(&lost, true, "already recovered")?;
    recover(
        &format!("{:x}", list.header.context("missing header")?.cluster_id),
        true,
        "the only one of the new cluster",
    )
}

/// Checks that recovery is rejected, without side effects, while the other members could form a majority.
async fn check_rejected_with_survivors(cluster: &mut Cluster) -> Result<()> {
    let data = format!("--data-dir={}", cluster.members[2].data_dir.display());
    let recover = ["recover", "--new-cluster", &data];
    let anyway = ["recover", "--new-cluster", &data, "--yes-the-others-are-gone"];
    let text = assert_rejected(&anyway)?;
    ensure!(text.contains("already in use") && text.contains("Stop the member first"), "{text}");
    cluster.kill(2)?;
    cluster.leader().await?;
    let text = assert_rejected(&anyway)?;
    ensure!(text.contains("it has a leader"), "{text}");
    cluster.kill(1)?;
    eventually("report of a lost leader", async || {
        let status = Client::connect(&cluster.members[0].url()).await?.maintenance.status(pb::StatusRequest {}).await?;
        ensure!(status.into_inner().leader == 0, "no cluster settings");
        Ok(())
    })
    .await?;
    let text = assert_rejected(&anyway)?;
    ensure!(text.contains("can elect a leader: 2 of its 3 voters"), "{text}");
    cluster.kill(0)?;
    let text = assert_rejected(&recover)?;
    ensure!(text.contains("--yes-the-others-are-gone"), "{text}");
    // None of this changed the member.
    cluster.start_members(&[1, 2])?;
    cluster.leader().await?;
    kill_all(cluster)
}

/// Adds the lost machine to the new cluster.
async fn grows(cluster: &mut Cluster, dir: &Path, keys: i64) -> Result<()> {
    fs::remove_dir_all(&cluster.members[1].data_dir)?;
    let url = format!("http://{}", cluster.members[1].advertise);
    done(&[
        "member",
        "add",
        "m2",
        &format!("--peer-urls={url}"),
        &format!("--endpoints={}", cluster.members[2].client),
    ])?;
    let mut command = Command::new(Kind::Conclave.program()?);
    let (m2, m3) = (&cluster.members[1], &cluster.members[2]);
    command.args([
        "--name=m2".to_owned(),
        format!("--data-dir={}", m2.data_dir.display()),
        format!("--listen-client-urls=http://{}", m2.client),
        format!("--advertise-client-urls=http://{}", m2.client),
        format!("--listen-peer-urls=http://{}", m2.peer),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--initial-cluster=m2={url},m3=http://{}", m3.advertise),
        "--initial-cluster-state=existing".to_owned(),
    ]);
    let mut member = Process::spawn_logged(&mut command, &dir.join("joined.log"))?;
    let joined = eventually("joined member", async || {
        let mut client = Client::connect(&cluster.members[1].url()).await?;
        let all = range(&mut client, 0).await?;
        ensure!(all.count == keys, "{} keys", all.count);
        Ok(())
    })
    .await;
    member.kill()?;
    joined.with_context(|| member.output().unwrap_or_default())
}

#[tokio::test]
async fn a_restore_needs_no_hard_links_and_can_be_repeated_after_a_full_disk() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = configure(dir.path(), 1, 4)?;
    cluster.start_members(&[0])?;
    let before = fill(&cluster.members[0].url()).await?;
    let backup = dir.path().join("backup").display().to_string();
    done(&["snapshot", "save", &backup, &format!("--endpoints={}", cluster.members[0].client)])?;
    kill_all(&mut cluster)?;
    fs::remove_dir_all(&cluster.members[0].data_dir)?;

    let args = restore(&cluster, 0, &backup, "t");
    let restore_with_failing = |calls: &str, error: &str| {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", &format!("--trace={calls}"), &format!("--inject={calls}:error={error}")]);
        strace.arg(conclavectl()?).args(&args);
        run_to_end(strace)
    };
    // The first syncs mark the directory as unfinished, and the later ones belong to the store.
    let full = restore_with_failing("fdatasync", "ENOSPC:when=3+")?;
    ensure!(!full.status.success() && full.stderr.contains("repeat the command that failed"), "{}", full.stderr);
    let without_links = restore_with_failing("/^link(at)?$", "EPERM")?;
    ensure!(without_links.status.success(), "{}", without_links.stderr);

    cluster.start_members(&[0])?;
    check(&cluster.members[0].url(), &before).await
}

/// Kills the command at its n-th call that changes a file under `under`, and returns the calls seen. It may finish
/// first, because the number of background calls varies.
fn killed_at(n: usize, under: &Path, args: &[&str]) -> Result<usize> {
    let count = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(peers()?.join("killat"));
    command.args(["-n", &n.to_string(), "-under", &under.display().to_string()]);
    command.args(["-count", &count.path().display().to_string(), "--"]);
    command.arg(conclavectl()?).args(args);
    let ended = run_to_end(command)?;
    let reached = fs::read_to_string(count.path())?.trim().parse()?;
    ensure!(reached == n || ended.status.success(), "reached call {reached} of {n}: {}", ended.stderr);
    Ok(reached)
}

/// Returns the crash points: all, those in `CONCLAVE_CRASH_AT`, or one per range.
fn points(total: usize) -> Result<Vec<usize>> {
    if let Ok(named) = std::env::var("CONCLAVE_CRASH_AT") {
        return named.split(',').map(|n| Ok(n.parse()?)).collect();
    }
    let sample = match std::env::var("CONCLAVE_CRASH_POINTS").ok().as_deref() {
        Some("all") => return Ok((1..=total).collect()),
        Some(number) => number.parse()?,
        None => SAMPLE,
    };
    let seed = std::env::var("CONCLAVE_SEED").map_or(Ok(1), |seed| seed.parse())?;
    println!("{sample} crash points of {total}, seed {seed}");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    Ok((0..sample).map(|s| rng.random_range(s * total / sample + 1..=(s + 1) * total / sample)).collect())
}

/// Returns whether a member would start on this directory.
fn starts(path: &Path) -> Result<bool> {
    match DataDir::open(path) {
        Ok(Opened::Existing(_)) => Ok(true),
        Err(DataDirError::Unfinished { .. }) => Ok(false),
        // Killed before the first change.
        Ok(Opened::Fresh(_)) => Ok(false),
        Err(other) => Err(other.into()),
    }
}

#[tokio::test]
async fn a_restore_killed_at_any_call_can_be_repeated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = configure(dir.path(), 1, 4)?;
    cluster.start_members(&[0])?;
    let before = fill(&cluster.members[0].url()).await?;
    let backup = dir.path().join("backup").display().to_string();
    done(&["snapshot", "save", "--archive", &backup, &format!("--endpoints={}", cluster.members[0].client)])?;
    kill_all(&mut cluster)?;
    let data = cluster.members[0].data_dir.clone();
    let args = restore(&cluster, 0, &backup, "t");
    fs::remove_dir_all(&data)?;
    let total = killed_at(0, &data, &words(&args))?;
    ensure!(total >= 100 && starts(&data)?, "{total} calls");
    for n in points(total)? {
        fs::remove_dir_all(&data)?;
        let ended = killed_at(n, &data, &words(&args))? < n;
        let whole = starts(&data)?;
        ensure!(whole || !ended, "a completed restore left an unusable directory");
        // Only the last call follows completion, and its number varies slightly.
        ensure!(
            !whole || n > total - total / 8,
            "a kill at call {n} of about {total} left a directory that would start"
        );
        if !whole {
            done(&words(&args)).with_context(|| format!("after a kill at call {n}"))?;
        }
        cluster.start_members(&[0]).with_context(|| format!("after a kill at call {n}"))?;
        check(&cluster.members[0].url(), &before).await.with_context(|| format!("after a kill at call {n}"))?;
        kill_all(&mut cluster)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_recovery_killed_at_any_call_can_be_repeated() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = configure(dir.path(), 1, 5)?;
    cluster.start_members(&[0])?;
    let before = fill(&cluster.members[0].url()).await?;
    kill_all(&mut cluster)?;
    let (data, kept) = (cluster.members[0].data_dir.clone(), dir.path().join("kept"));
    copy(&data, &kept)?;
    let argument = format!("--data-dir={}", data.display());
    let args = ["recover", "--new-cluster", &argument];
    let total = killed_at(0, &data, &args)?;
    ensure!(total >= 100, "{total} calls");
    for n in points(total)? {
        fs::remove_dir_all(&data)?;
        copy(&kept, &data)?;
        killed_at(n, &data, &args)?;
        let started = !starts(&data)?;
        // The directory belongs to the old member before recovery starts, and to the new one after it ends.
        let new = fs::read_to_string(data.join("identity"))?.contains("\"recovered\"");
        ensure!(
            started || new || n < total / 2,
            "a kill at call {n} of {total} left neither the old nor the new member"
        );
        if started || !new {
            done(&args).with_context(|| format!("after a kill at call {n}"))?;
        }
        cluster.start_members(&[0]).with_context(|| format!("after a kill at call {n}"))?;
        check(&cluster.members[0].url(), &before).await.with_context(|| format!("after a kill at call {n}"))?;
        kill_all(&mut cluster)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

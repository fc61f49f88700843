//! Tests incremental backups: a revision or time is either restored exactly or rejected.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use chrono::{TimeDelta, Utc};
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::{Cluster, eventually},
    drop_in::Started,
    etcdctl::{Bare, RunningCtl},
    process::Kind,
};
use conclave_wire::{conclave::admin::v1::LogRequest, etcdserverpb as pb};
use futures::{StreamExt, TryStreamExt, stream};

use super::{all_keys, assert_rejected, done, put, serve, typed};

const FROM: &str = "--from=place --encryption-key-file=key";
const CANARY: &str = "what nobody else may read";

fn prepare() -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    fs::create_dir(dir.path().join("place"))?;
    fs::write(dir.path().join("key"), "A".repeat(43) + "=\n")?;
    Ok(dir)
}

fn run(dir: &Path, cluster: &Cluster, more: &str) -> Result<RunningCtl> {
    let (at, endpoints) = (dir.display(), cluster.urls().join(","));
    let line = format!(
        "--endpoints={endpoints} backup run --to={at}/place --encryption-key-file={at}/key --increments-every=1s \
         --status-file={at}/status {more}"
    );
    Bare::conclavectl(cluster.members[0].client)?.follow(&line.split_whitespace().collect::<Vec<_>>())
}

fn files(dir: &Path, below: &str) -> Result<Vec<PathBuf>> {
    let mut all: Vec<_> =
        dir.join(below).read_dir()?.flatten().map(|file| file.path()).filter(|path| path.is_file()).collect();
    all.sort();
    Ok(all)
}

/// Waits until the timestamp in the status file is later than now.
async fn assert_progress(dir: &Path, description: &str) -> Result<()> {
    let (now, name) = (Utc::now().timestamp(), format!("conclave_backup_{description}_timestamp_seconds "));
    eventually(description, async || {
        let status = fs::read_to_string(dir.join("status"))?;
        ensure!(
            status
                .lines()
                .find_map(|line| line.strip_prefix(&name))
                .context("metric missing from the status file")?
                .parse::<i64>()?
                > now
        );
        Ok(())
    })
    .await
}

async fn write(client: &Client, count: usize) -> Result<()> {
    let puts = stream::iter(0..count).map(|n| put(client, format!("k{}", n % 700), format!("{CANARY} {n}"), 0));
    puts.buffer_unordered(50).try_for_each(async |_| Ok(())).await
}

/// Checks that the restored state equals the cluster's at `revision`. Returns its numbers of leases and roles.
async fn assert_restores(dir: &Path, point: &str, cluster: &Client, revision: i64) -> Result<(usize, usize)> {
    let _ = fs::remove_dir_all(dir.join("data"));
    let summary = done(dir, &format!("conclavectl backup restore {FROM} --data-dir=data --bump-revision=0 {point}"))?;
    let (_server, mut client) = serve(Kind::Conclave, &dir.join("data")).await?;
    let found = all_keys(&client, 0).await?;
    ensure!(found == (revision, all_keys(cluster, revision).await?.1), "{point}: {} is not {revision}", found.0);
    let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases.len();
    ensure!(summary.contains(&format!("({} keys, {leases} leases", found.1.len())), "{point}: {summary}");
    Ok((leases, client.auth.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles.len()))
}

#[tokio::test]
async fn any_point_among_10_000_writes_is_restored_exactly() -> Result<()> {
    let (dir, mut cluster) = (prepare()?, Cluster::unproxied(Kind::Conclave, 3, Vec::new())?);
    let (dir, mut client) = (dir.path(), Client::connect(&cluster.urls()[2]).await?);
    let first = put(&client, "before", CANARY, 0).await?;
    let running = run(dir, &cluster, "")?;
    let name = running.lines.recv_timeout(TIMEOUT)?.split(' ').nth(1).context("missing backup name")?.to_owned();
    write(&client, 2_500).await?;
    assert_progress(dir, "increments").await?;
    // Avoid the last increments: one in progress at a stop is stored again, which makes one copy redundant.
    let needed = files(dir, "place/increments")?.pop().context("no increment")?;
    // The chain survives the death of the backup process and of its source member.
    drop(running);
    write(&client, 2_500).await?;
    let running = run(dir, &cluster, "")?;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await?;
    let middle = put(&client, "leased", "", 7).await?;
    client.auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await?;
    let then = Utc::now();
    assert_progress(dir, "increments").await?;
    cluster.kill(0)?;
    cluster.leader().await?;
    let all = client.cluster.member_list(pb::MemberListRequest::default()).await?.into_inner().members;
    let id =
        all.iter().find(|member| member.name == cluster.members[0].name).context("the first member is not listed")?.id;
    eventually("removal", async || Ok(client.cluster.clone().member_remove(pb::MemberRemoveRequest { id }).await?))
        .await?;
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await?;
    write(&client, 5_000).await?;
    ensure!(running.stop()? == Some(0) && files(dir, "place")?.len() == 2, "expected a clean stop and one backup");

    assert_eq!(assert_restores(dir, &name, &client, first).await?, (0, 0));
    assert_eq!(assert_restores(dir, "--to-revision=1234", &client, 1_234).await?, (0, 0));
    assert_eq!(assert_restores(dir, &format!("--to-revision={middle}"), &client, middle).await?, (1, 0));
    assert_eq!(assert_restores(dir, &format!("--to-time={then:?}"), &client, middle).await?, (1, 1));
    assert_eq!(assert_restores(dir, "", &client, middle + 5_001).await?, (0, 1));
    ensure!(done(dir, "conclavectl backup list --from=place")?.contains(&format!("to {}", middle + 5_001)));
    assert_no_wrong_restore(dir, &needed)
}

fn assert_no_wrong_restore(dir: &Path, victim: &Path) -> Result<()> {
    let increments = files(dir, "place/increments")?;
    for file in files(dir, "place")?.iter().chain(&increments) {
        ensure!(!String::from_utf8_lossy(&fs::read(file)?).contains(CANARY), "{file:?} is not encrypted");
    }
    let restore =
        |more: &str, reason| assert_rejected(dir, &format!("conclavectl backup restore --data-dir=no {more}"), reason);
    fs::write(dir.join("other"), "E".repeat(43) + "=")?;
    restore("--from=place", "is encrypted")?;
    restore("--from=place --encryption-key-file=other", "a key that")?;
    restore("--from=place --encryption-key-file=status", "32 bytes")?;
    restore(&format!("{FROM} --to-revision=1"), "early enough")?;
    restore(&format!("{FROM} --to-revision=99999"), "ends at revision")?;
    restore(&format!("{FROM} --to-time={:?}", Utc::now() + TimeDelta::hours(1)), "ends at revision")?;
    done(dir, &format!("conclavectl backup verify {FROM}"))?;
    let another = increments.iter().find(|file| *file != victim).context("no other increment")?;
    let (mut altered, another) = (fs::read(victim)?, fs::read(another)?);
    let cut = altered[..altered.len() - 1].to_vec();
    altered[60] ^= 1;
    for (bytes, reason) in
        [(Some(altered), "altered"), (Some(cut), "truncated"), (Some(another), "match its name"), (None, "is missing")]
    {
        bytes.map_or_else(|| fs::remove_file(victim), |bytes| fs::write(victim, bytes))?;
        restore(FROM, reason)?;
        assert_rejected(dir, &format!("conclavectl backup verify {FROM}"), reason)?;
    }
    Ok(())
}

/// The new cluster has the same ID, and its log has an entry at the index where the old chain ends.
#[tokio::test]
async fn a_rebootstrapped_cluster_gets_its_own_chain() -> Result<()> {
    let (dir, mut cluster) = (prepare()?, Cluster::unproxied(Kind::Conclave, 1, Vec::new())?);
    for writes in [10, 100] {
        let client = Client::connect(&cluster.urls()[0]).await?;
        write(&client, writes).await?;
        let running = run(dir.path(), &cluster, "")?;
        running.lines.recv_timeout(TIMEOUT).context("no backup")?;
        let last = put(&client, "last", writes, 0).await?;
        ensure!(running.stop()? == Some(0));
        assert_restores(dir.path(), "", &client, last).await?;
        cluster.kill(0)?;
        fs::remove_dir_all(&cluster.members[0].data_dir)?;
        cluster.start_members(&[0])?;
    }
    Ok(())
}

#[tokio::test]
async fn backups_are_test_restored_and_pruned_with_their_increments() -> Result<()> {
    let (dir, cluster) = (prepare()?, Cluster::unproxied(Kind::Conclave, 1, Vec::new())?);
    let (dir, client) = (dir.path(), Client::connect(&cluster.urls()[0]).await?);
    let running = run(
        dir,
        &cluster,
        &format!("--every=2s --keep-last=2 --test-restore-interval=1s --test-restore-dir={}", dir.display()),
    )?;
    running.lines.recv_timeout(TIMEOUT)?;
    let first = async || files(dir, "place/increments")?.into_iter().next().context("the directory is empty");
    let oldest = eventually("first increment", first).await?;
    eventually("deletion of the first increment", async || {
        write(&client, 5).await?;
        ensure!(!oldest.exists());
        Ok(())
    })
    .await?;
    assert_progress(dir, "last_trial").await?;
    let last = put(&client, "last", 1, 0).await?;
    running.stop()?;
    let output = done(dir, &format!("conclavectl backup verify {FROM} --all --test-restore-dir=."))?;
    ensure!(output.matches(&format!("test restore: revision {last}, 6 keys")).count() >= 2, "{output}");
    Ok(())
}

/// Each thread would leave an arena of glibc behind, in which freed memory collects.
#[test]
fn a_schedule_prunes_many_backups_with_few_threads() -> Result<()> {
    const BACKUPS: usize = 20;
    let cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    fs::create_dir(cluster.dir().join("place"))?;
    for _ in 0..BACKUPS {
        let output = cluster.conclavectl(0, "backup create --to=place")?.output()?;
        ensure!(output.status.success(), "{output:?}");
    }

    let mut schedule = Started::new(cluster.conclavectl(0, "backup run --to=place --every=1s --keep-last=1")?)?;
    for _ in 0..BACKUPS {
        schedule.until("deleted conclave-")?;
        let threads = fs::read_dir(format!("/proc/{}/task", schedule.pid()))?.count();
        ensure!(threads <= 8, "{threads} threads");
    }
    Ok(())
}

#[tokio::test]
async fn a_schedule_replaces_a_deleted_base() -> Result<()> {
    let (dir, cluster) = (prepare()?, Cluster::unproxied(Kind::Conclave, 1, Vec::new())?);
    let (dir, client) = (dir.path(), Client::connect(&cluster.urls()[0]).await?);
    let running = run(dir, &cluster, "")?;
    running.lines.recv_timeout(TIMEOUT)?;
    files(dir, "place")?.iter().try_for_each(fs::remove_file)?;
    put(&client, "after the deletion", 1, 0).await?;
    running.lines.recv_timeout(TIMEOUT).context("another full backup")?;
    let last = put(&client, "last", 1, 0).await?;
    ensure!(running.stop()? == Some(0));
    assert_restores(dir, "", &client, last).await.map(drop)
}

#[tokio::test]
async fn a_schedule_prunes_only_its_own_cluster() -> Result<()> {
    let (dir, other) = (prepare()?, Cluster::unproxied(Kind::Conclave, 3, Vec::new())?);
    let dir = dir.path();
    for url in other.urls() {
        done(dir, &format!("conclavectl backup create --to=place --encryption-key-file=key --endpoints={url}"))?;
    }
    let (foreign, own) = (files(dir, "place")?, Cluster::unproxied(Kind::Conclave, 1, Vec::new())?);
    let running = run(dir, &own, "--every=1s --keep-last=1")?;
    (0..3).try_for_each(|_| running.lines.recv_timeout(TIMEOUT).map(drop))?;
    running.stop()?;
    ensure!(foreign.iter().all(|file| file.exists()));
    // Backups from different members of one cluster form one history.
    let manifest: serde_json::Value = serde_json::from_slice(&fs::read(&foreign[1])?)?;
    let id = manifest["cluster"].as_str().context("a cluster ID")?;
    let report = done(dir, &format!("conclavectl backup prune {FROM} --keep-last=1 --cluster-id={id}"))?;
    ensure!(report.contains("kept, 2 deleted"), "{report}");
    Ok(())
}

#[tokio::test]
async fn a_schedule_does_not_extend_an_unreadable_chain() -> Result<()> {
    let dir = prepare()?;
    let dir = dir.path();
    let cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let client = Client::connect(&cluster.urls()[0]).await?;
    let assert_starts_afresh = async || -> Result<()> {
        let running = run(dir, &cluster, "")?;
        running.lines.recv_timeout(TIMEOUT).context("no full backup")?;
        put(&client, "k", "", 0).await?;
        ensure!(running.stop()? == Some(0));
        done(dir, &format!("conclavectl backup verify {FROM}")).map(drop)
    };
    assert_starts_afresh().await?;

    fs::write(dir.join("key"), "E".repeat(43) + "=")?;
    assert_starts_afresh().await.context("with another key")?;

    files(dir, "place/increments")?.iter().try_for_each(|file| fs::write(file, ""))?;
    assert_starts_afresh().await.context("with empty increments")
}

#[test]
fn verifying_an_empty_location_fails() -> Result<()> {
    let dir = prepare()?;
    assert_rejected(dir.path(), "conclavectl backup verify --from=place --all", "holds no backup")
}

#[tokio::test]
async fn a_test_restore_removes_only_abandoned_directories() -> Result<()> {
    let dir = prepare()?;
    let dir = dir.path();
    let (server, _) = serve(Kind::Conclave, &dir.join("member")).await?;
    done(dir, &format!("conclavectl backup create --to=place --endpoints={}", server.url()))?;
    let [abandoned, in_use, unrelated] =
        [".conclave-test-restore-a", ".conclave-test-restore-b", "other"].map(|name| dir.join(name));
    for parent in [&abandoned, &in_use, &unrelated] {
        fs::create_dir_all(parent.join("data"))?;
    }
    let lock = fs::File::open(&in_use)?;
    lock.lock()?;

    done(dir, "conclavectl backup verify --from=place --test-restore-dir=.")?;
    ensure!(!abandoned.exists() && in_use.exists() && unrelated.exists());
    Ok(())
}

#[tokio::test]
async fn a_second_restore_sees_the_revision_of_the_first() -> Result<()> {
    let dir = prepare()?;
    let dir = dir.path();
    let (original, client) = serve(Kind::Conclave, &dir.join("original")).await?;
    put(&client, "k", "", 0).await?;
    let created = done(dir, &format!("conclavectl backup create --to=place --endpoints={}", original.url()))?;
    let name = created.split(' ').nth(1).context("missing backup name")?;
    let restore = format!("conclavectl backup restore --from=place {name}");
    let fixed = "--bump-revision=1000000000";
    done(dir, &format!("{restore} --data-dir=first {fixed}"))?;
    let (first, _) = serve(Kind::Conclave, &dir.join("first")).await?;

    // No key has the raised revision, but etcdutl must find it in a snapshot.
    done(dir, &format!("conclavectl snapshot save file --endpoints={}", first.url()))?;
    let status = done(dir, "etcdutl snapshot status file")?;
    ensure!(status.contains(", 1000000002, "), "{status}");
    done(dir, "conclavectl snapshot verify file")?;

    done(dir, &format!("conclavectl backup create --to=place --endpoints={}", first.url()))?;
    let advice = "--bump-revision=2000000000";
    let second = typed(dir, &format!("{restore} --data-dir=second {fixed}"))?;
    ensure!(second.status.success() && second.stderr.contains(advice), "{second:?}");
    for flags in [&format!("--data-dir=third {advice}"), "--data-dir=by-default"] {
        let later = typed(dir, &format!("{restore} {flags}"))?;
        ensure!(later.status.success() && !later.stderr.contains("already reached"), "{later:?}");
    }
    Ok(())
}

#[tokio::test]
async fn increments_start_on_an_idle_member_that_has_installed_a_snapshot() -> Result<()> {
    let situation = "replica,snapshot".parse().map_err(anyhow::Error::msg)?;
    let mut cluster = Cluster::plan_for(situation)?;
    cluster.enter(situation).await?;
    let mut client = cluster.client(cluster.subject()).await?;
    let before = all_keys(&client, 0).await?;

    let start = client.admin.log(LogRequest { first: 0 }).await?.into_inner();
    assert_eq!(start.entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [start.applied_index]);
    assert_eq!(all_keys(&client, 0).await?, before);
    Ok(())
}

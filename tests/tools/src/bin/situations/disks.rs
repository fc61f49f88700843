//! Scenarios with full, failing and corrupt disks.

use std::{fs, os::unix::fs::FileExt, path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, ELECTION_TIMEOUT, eventually},
    corruption::tamper,
    process::Tracer,
};
use conclave_wire::etcdserverpb as pb;

use crate::members::voter_under_test;

const DIVERGED_KEY: &str = "diverged";
/// One start to detect damage, one to repair it, and one spare.
const STARTS: usize = 3;

fn fail_log(cluster: &Cluster, n: usize, errno: &str) -> Result<Tracer> {
    Tracer::attach(cluster.server(n)?, "log", "fdatasync,fsync", &format!("error={errno}"))
}

async fn expect_exit(cluster: &mut Cluster, n: usize, cause: &str) -> Result<()> {
    cluster.unfreeze()?;
    let (status, log) = cluster.ended(n).await?;
    ensure!(log.contains(&format!("\"cause\":\"{cause}\"")), "{status}: {log}");
    Ok(())
}

/// Fills the disks of one voter and of all read replicas.
pub(crate) async fn full_disks(cluster: &mut Cluster) -> Result<()> {
    cluster.disturb().await?;
    let full = largest_minority(cluster);
    let _tracers = full.iter().map(|n| fail_log(cluster, *n, "ENOSPC")).collect::<Result<Vec<_>>>()?;

    let other = cluster.voter_besides(voter_under_test(cluster));
    eventually("write", async || cluster.commit_no_ops(other, 1).await).await?;
    for n in full {
        expect_exit(cluster, n, "disk-full").await?;
    }
    eventually("write", async || cluster.commit_no_ops(other, 1).await).await
}

/// Fails the disk of a voter that the quorum needs.
pub(crate) async fn failing_disk(cluster: &mut Cluster) -> Result<()> {
    cluster.disturb().await?;
    let failing = voter_under_test(cluster);
    let leader = cluster.leader().await?;
    let healthy = if leader == failing { cluster.voter_besides(failing) } else { leader };
    cluster.kill(cluster.voters().find(|n| ![failing, healthy].contains(n)).context("no third voter")?)?;

    let _tracer = fail_log(cluster, failing, "EIO")?;
    let write = tokio::time::timeout(3 * ELECTION_TIMEOUT, cluster.commit_no_ops(healthy, 1)).await;
    ensure!(!matches!(write, Ok(Ok(()))), "a write that one voter had synced was acknowledged");
    expect_exit(cluster, failing, "disk-failed").await
}

pub(crate) async fn wrong_checksums(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    cluster.disturb().await?;
    cluster.stop(subject).await?;
    ensure!(damage_tables(&cluster.members[subject].data_dir.join("kv"))? > 0, "the store has no tables");

    cluster.spawn(subject)?;
    cluster.unfreeze()?;
    supervise(cluster, subject).await?;
    cluster.wait_for_log(subject, "has recovered").await
}

/// Overwrites the first block of each table, and returns their number.
fn damage_tables(dir: &Path) -> Result<usize> {
    let mut tables = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            tables += damage_tables(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "sst") {
            fs::File::options().write(true).open(path)?.write_all_at(b"damaged", 4)?;
            tables += 1;
        }
    }
    Ok(tables)
}

/// Restarts a member whenever it exits because of damage, until it serves. No answer may be wrong.
async fn supervise(cluster: &mut Cluster, n: usize) -> Result<()> {
    let mut polls = tokio::time::interval(Duration::from_millis(100));
    let mut starts = 1;
    in_time("repair", async {
        while starts <= STARTS {
            polls.tick().await;
            if let Ok(lost) = cluster.lost_records(n).await {
                ensure!(lost.is_empty(), "the damaged member lost or altered {lost:?}");
                return Ok(());
            }
            let server = cluster.members[n].server.as_mut().context("the member is not running")?;
            if server.ended()?.is_some() {
                ensure!(server.log().contains("data-damaged"), "{}", server.log());
                cluster.spawn(n)?;
                starts += 1;
            }
        }
        bail!("the member is not repaired after {STARTS} starts")
    })
    .await?
}

/// Returns as many members as the cluster can do without, including the member under test.
fn largest_minority(cluster: &Cluster) -> Vec<usize> {
    cluster.indexes().filter(|n| *n == voter_under_test(cluster) || !cluster.voters().contains(n)).collect()
}

/// Gives a minority the same wrong value with valid checksums.
pub(crate) async fn divergence(cluster: &mut Cluster) -> Result<()> {
    let wrong = largest_minority(cluster);
    let right: Vec<_> = cluster.indexes().filter(|n| !wrong.contains(n)).collect();
    let root = cluster.root(cluster.subject()).await?;
    root.put(DIVERGED_KEY, "right").await?;
    // After a compaction the hash covers the current value instead of its history.
    root.admin().compact(root.put("later", "").await?).await?;
    cluster.wait_converged().await?;

    cluster.disturb().await?;
    for &n in &wrong {
        cluster.server(n)?.pause(false)?;
        cluster.stop(n).await?;
        tamper(&cluster.members[n].data_dir, format!("{}{DIVERGED_KEY}", cluster.namespace()).as_bytes())?;
    }
    restart_with(cluster, cluster.indexes(), &["--self-heal=false", "--corrupt-check-time=1s"])?;
    for &n in &wrong {
        eventually("fence on a wrong member", async || {
            ensure!(read_unless_fenced(cluster, n).await?.is_none(), "m{} serves", n + 1);
            Ok(fs::metadata(cluster.members[n].data_dir.join("kv/diverged"))?)
        })
        .await?;
    }

    // Without the check and its alarm, only the fence keeps the wrong members from serving.
    wrong.iter().try_for_each(|n| cluster.kill(*n))?;
    restart_with(cluster, right.clone(), &["--self-heal=false"])?;
    cluster.resume(right.clone()).await.context("a correct voter")?;
    cluster.disarm(right[0]).await?;
    for _ in 0..2 {
        restart_with(cluster, wrong.clone(), &["--self-heal=false"])?;
        eventually("restarted members", async || cluster.caught_up().await).await?;
        for &n in &wrong {
            let served = eventually("answer", async || read_unless_fenced(cluster, n).await).await?;
            ensure!(served.is_none(), "m{} serves {served:?} after a restart", n + 1);
        }
    }
    ensure!(right.contains(&cluster.leader().await?), "a fenced member leads");

    for n in wrong {
        restart_with(cluster, [n], &[])?;
        supervise(cluster, n).await?;
        ensure!(read_unless_fenced(cluster, n).await?.as_deref() == Some("right"), "the repair kept the wrong value");
    }
    Ok(())
}

/// Restarts members with flags that apply to this start only.
fn restart_with(cluster: &mut Cluster, which: impl IntoIterator<Item = usize>, flags: &[&str]) -> Result<()> {
    let usual = cluster.flags.len();
    cluster.flags.extend(flags.iter().map(ToString::to_string));
    for n in which {
        cluster.kill(n)?;
        cluster.spawn(n)?;
    }
    cluster.flags.truncate(usual);
    Ok(())
}

async fn read_unless_fenced(cluster: &Cluster, n: usize) -> Result<Option<String>> {
    let key = format!("{}{DIVERGED_KEY}", cluster.namespace()).into();
    match cluster.client(n).await?.kv.range(pb::RangeRequest { key, serializable: true, ..Default::default() }).await {
        Err(status) if status.message().contains("differs from the majority") => Ok(None),
        read => Ok(Some(read?.into_inner().kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value)).collect())),
    }
}

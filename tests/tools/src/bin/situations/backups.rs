//! Scenarios that back up the member under test, and restore into a separate cluster.

use std::{fs, os::unix::process::ExitStatusExt, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_client::Keys;
use conclave_sim::situation::{Condition, Origin};
use conclave_tests::{
    cluster::Cluster,
    drop_in::Started,
    process::{run_async, succeed},
};

use crate::members::{disturb_writes, mount, unmount, voter_under_test};

/// A member that is stuck can save only its own, possibly stale state.
fn consistency(cluster: &Cluster) -> &'static str {
    let is_stuck = matches!(cluster.situation().condition, Condition::NoQuorum | Condition::ApplyBehind);
    if is_stuck { "--consistency=s" } else { "--consistency=l" }
}

/// Returns the command that backs up a disturbed cluster into a directory, which it creates.
fn backup(cluster: &Cluster, location: &str) -> Result<Command> {
    fs::create_dir_all(cluster.dir().join(location))?;
    cluster.conclavectl(cluster.subject(), &format!("backup create --to={location} --verify {}", consistency(cluster)))
}

/// Takes a backup and returns the path of its snapshot.
async fn take_backup(cluster: &Cluster, location: &str) -> Result<PathBuf> {
    let printed = succeed(backup(cluster, location)?).await?;
    let name = printed.split(' ').nth(1).context("no backup name")?;
    Ok(cluster.dir().join(location).join(name).with_extension("archive"))
}

fn restore_command(cluster: &Cluster, target: &Cluster, line: &str) -> Result<Command> {
    cluster.conclavectl(0, &format!("{line} {}", target.restore_flags(0)))
}

/// Restores and starts `target`, which must then have the records from before it was planned.
pub(crate) async fn restore_into(cluster: &Cluster, target: &mut Cluster, line: &str) -> Result<()> {
    succeed(restore_command(cluster, target, line)?).await?;
    target.resume([0]).await.with_context(|| target.logs())?;
    target.check_records(0).await.with_context(|| format!("after {line}"))
}

/// Starts a schedule with increments, and waits for its full backup.
fn start_schedule(cluster: &Cluster, location: &str) -> Result<Started> {
    fs::create_dir(cluster.dir().join(location))?;
    let line = format!("backup run --to={location} --increments-every=1s");
    let mut schedule = Started::new(cluster.conclavectl(cluster.subject(), &line)?)?;
    schedule.until("stored in")?;
    Ok(schedule)
}

/// Kills a command at its first or a later sync.
async fn interrupt(cluster: &Cluster, command: &Command, sync: usize) -> Result<()> {
    let mut strace = Command::new("strace");
    strace.args(["-f", "-o", "/dev/null", "--trace=fsync,fdatasync"]);
    strace.arg(format!("--inject=fsync,fdatasync:signal=KILL:when={sync}"));
    strace.arg(command.get_program()).args(command.get_args()).current_dir(cluster.dir());
    let ended = run_async(strace).await?;
    ensure!(ended.status.signal().is_some(), "{command:?} was not interrupted: {ended:?}");
    Ok(())
}

pub(crate) async fn restore(cluster: &mut Cluster) -> Result<()> {
    disturb_writes(cluster).await?;
    take_backup(cluster, "restore").await?;
    succeed(cluster.conclavectl(cluster.subject(), &format!("snapshot save saved {}", consistency(cluster)))?).await?;

    let old = cluster.status(cluster.subject()).await?.header.context("missing header")?;
    // An upgraded cluster is not finalized, so each restore of its data adds the same number to the revision.
    let has_rising_revisions = cluster.situation().origin != Origin::Upgraded;
    let mut last_revision = old.revision;
    for line in ["backup restore --from=restore", "snapshot restore saved"] {
        let mut target = cluster.plan_restore_target()?;
        restore_into(cluster, &mut target, line).await?;
        let status = target.status(0).await?;
        let new = status.header.context("missing header")?;
        ensure!(new.cluster_id != old.cluster_id && new.member_id != old.member_id, "{line} kept an ID");
        ensure!(status.errors.is_empty() && target.table(0).await?.len() == 1, "{line} kept an alarm or a member");
        ensure!(new.revision > last_revision, "{line} repeats the revisions up to {last_revision}");
        if has_rising_revisions {
            last_revision = new.revision;
        }
    }
    Ok(())
}

pub(crate) async fn interruptions(cluster: &mut Cluster) -> Result<()> {
    cluster.disturb().await?;
    let line = "backup restore --from=interrupted";
    let mut target = cluster.plan_restore_target()?;
    interrupt(cluster, &backup(cluster, "interrupted")?, 1).await?;
    let refused = run_async(restore_command(cluster, &target, line)?).await?;
    ensure!(!refused.status.success(), "an interrupted upload was restored");

    take_backup(cluster, "interrupted").await?;
    interrupt(cluster, &restore_command(cluster, &target, line)?, 4).await?;
    restore_into(cluster, &mut target, line).await?;

    // Recover from a copy, so that the cluster can continue afterwards.
    let survivor = voter_under_test(cluster);
    cluster.indexes().try_for_each(|n| cluster.kill(n))?;
    let data_dir = unmount(cluster, survivor)?;
    let mut copy = Command::new("cp");
    copy.arg("-a").args([&data_dir, &cluster.members[survivor].data_dir]);
    succeed(copy).await?;
    interrupt(cluster, &cluster.recovery(survivor)?, 8).await?;
    succeed(cluster.recovery(survivor)?).await?;
    cluster.resume([survivor]).await?;
    cluster.check_records(survivor).await.context("after the recovery")?;
    mount(cluster, survivor, data_dir)
}

pub(crate) async fn increments(cluster: &mut Cluster) -> Result<()> {
    let mut schedule = start_schedule(cluster, "increments")?;
    disturb_writes(cluster).await?;
    take_backup(cluster, "increments").await?;
    cluster.heal().await?;
    cluster.write_record().await?;
    ensure!(schedule.stop()?.success(), "{}", schedule.log());

    succeed(cluster.conclavectl(0, "backup prune --from=increments --keep-last=1")?).await?;
    let restored = restore_into(cluster, &mut cluster.plan_restore_target()?, "backup restore --from=increments").await;
    restored.with_context(|| schedule.log())
}

pub(crate) async fn point_in_time(cluster: &mut Cluster) -> Result<()> {
    let mut schedule = start_schedule(cluster, "points")?;
    let app = cluster.app().await?;
    app.put("point/a", "before").await?;
    cluster.disturb().await?;
    cluster.attempt(app.put("point/b", "during")).await?;
    cluster.heal().await?;
    let expected = app.list(&Keys::prefix("point/")).await?;
    app.put("point/a", "after").await?;
    ensure!(schedule.stop()?.success(), "{}", schedule.log());

    let mut target = cluster.plan_restore_target()?;
    restore_into(cluster, &mut target, &format!("backup restore --from=points --to-revision={}", expected.revision))
        .await?;
    let found = target.root(0).await?.list(&Keys::prefix("point/")).await?;
    ensure!(found.kvs == expected.kvs, "restored {:?} instead of {:?}", found.kvs, expected.kvs);
    Ok(())
}

pub(crate) async fn damaged_backup(cluster: &mut Cluster) -> Result<()> {
    take_backup(cluster, "damaged").await?;
    let mut target = cluster.plan_restore_target()?;
    cluster.write_record().await?;
    cluster.disturb().await?;
    let newer = take_backup(cluster, "damaged").await?;
    fs::write(&newer, "truncated")?;

    let refused = run_async(restore_command(cluster, &target, "backup restore --from=damaged")?).await?;
    let name = newer.file_stem().context("no name")?.to_string_lossy();
    ensure!(
        !refused.status.success() && refused.stderr.contains(&*name),
        "the damaged backup was ignored: {refused:?}"
    );
    restore_into(cluster, &mut target, "backup restore --from=damaged --allow-incomplete").await
}

/// All members lose their data and start again with the first flags.
pub(crate) async fn histories(cluster: &mut Cluster) -> Result<()> {
    let older = take_backup(cluster, "histories").await?;
    cluster.write_record().await?;
    cluster.disturb().await?;
    let newer = take_backup(cluster, "histories").await?;

    cluster.indexes().try_for_each(|n| cluster.kill(n))?;
    let data_dirs = cluster.voters().map(|n| unmount(cluster, n)).collect::<Result<Vec<_>>>()?;
    cluster.voters().for_each(|n| cluster.use_founding_flags(n));
    cluster.resume(cluster.voters()).await?;
    succeed(cluster.conclavectl(0, "backup create --to=histories")?).await?;
    cluster.voters().zip(data_dirs).try_for_each(|(n, data_dir)| mount(cluster, n, data_dir))?;

    // If both histories began within one second, the command cannot choose one, and refuses.
    let plain = run_async(cluster.conclavectl(0, "backup prune --from=histories --keep-last=1")?).await?;
    ensure!(plain.status.success() || plain.stderr.contains("several clusters"), "{plain:?}");
    ensure!(older.exists() && newer.exists(), "a plain prune deleted a backup of the lost cluster");
    let report = succeed(cluster.conclavectl(0, "backup prune --from=histories --keep-last=1 --all-clusters")?).await?;
    ensure!(!older.exists() && newer.exists(), "the lost cluster must keep exactly its newest backup: {report}");
    Ok(())
}

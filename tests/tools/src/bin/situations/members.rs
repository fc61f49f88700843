//! Scenarios in which members crash, stop, lose their data, are replaced or are upgraded.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_sim::situation::{Access, Condition};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{APP, Cluster, eventually},
    drop_in::retry_until_ok,
    process::succeed,
    release::Release,
};
use conclave_wire::{
    conclave::admin::v1::InfoRequest,
    etcdserverpb::{self as pb, watch_request::RequestUnion},
};
use tonic::{Code, Request, metadata::MetadataMap};

use crate::backups::restore_into;

const EXIT_IDENTITY: i32 = 78;
const EXIT_REMOVED: i32 = 79;

/// Disturbs the cluster between two writes.
pub(crate) async fn disturb_writes(cluster: &mut Cluster) -> Result<()> {
    cluster.write_record().await?;
    cluster.disturb().await?;
    cluster.attempt_record().await
}

/// Returns the member under test if it votes, and otherwise another member that does.
pub(crate) fn voter_under_test(cluster: &Cluster) -> usize {
    if cluster.voters().contains(&cluster.subject()) { cluster.subject() } else { 0 }
}

/// Kills a member and gives it an empty data directory, as if its volume were not mounted. Returns the real one.
pub(crate) fn unmount(cluster: &mut Cluster, n: usize) -> Result<PathBuf> {
    cluster.kill(n)?;
    let empty = cluster.members[n].data_dir.with_extension("unmounted");
    Ok(std::mem::replace(&mut cluster.members[n].data_dir, empty))
}

/// Kills a member and undoes [`unmount`].
pub(crate) fn mount(cluster: &mut Cluster, n: usize, data_dir: PathBuf) -> Result<()> {
    cluster.kill(n)?;
    Ok(fs::remove_dir_all(std::mem::replace(&mut cluster.members[n].data_dir, data_dir))?)
}

fn requires_leader() -> MetadataMap {
    let mut metadata = MetadataMap::new();
    metadata.insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
    metadata
}

pub(crate) async fn crash_of_all(cluster: &mut Cluster) -> Result<()> {
    disturb_writes(cluster).await?;
    cluster.indexes().try_for_each(|n| cluster.kill(n))?;
    cluster.heal().await?;
    cluster.check_records(cluster.subject()).await
}

pub(crate) async fn stopping_leader(cluster: &mut Cluster) -> Result<()> {
    cluster.disturb().await?;
    let leader = cluster.leader().await?;
    let log = cluster.members[leader].log.clone().context("no log file")?;
    let logged_bytes = fs::read(&log)?.len();
    cluster.stop(leader).await?;

    let last_words = fs::read_to_string(log)?.split_off(logged_bytes);
    ensure!(last_words.contains("\"handed-over\":true"), "leadership was not transferred: {last_words}");
    ensure!(cluster.voters().contains(&cluster.leader().await?), "a read replica leads");
    Ok(())
}

pub(crate) async fn restart(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    disturb_writes(cluster).await?;
    cluster.kill(subject)?;
    cluster.spawn(subject)?;

    // The member may wait for a quorum, but must not answer from an older state meanwhile.
    let early = cluster.attempt(eventually("answer", async || cluster.lost_keys_and_instances(subject).await)).await?;
    ensure!(early.as_ref().is_none_or(Vec::is_empty), "the first answer lacks {early:?}");
    cluster.unfreeze()?;
    cluster.check_records(subject).await?;
    if cluster.situation().access == Access::Revoked {
        ensure!(cluster.root(subject).await?.admin().user_roles(APP).await?.is_empty(), "a revoked role is back");
    }
    Ok(())
}

pub(crate) async fn clean_stop(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    cluster.write_record().await?;
    cluster.disturb().await?;
    cluster.pause_other_voters()?;
    cluster.stop(subject).await?;
    cluster.spawn(subject)?;

    let lost = eventually("serializable read", async || cluster.lost_keys_and_instances(subject).await).await?;
    ensure!(lost.is_empty(), "the member lacks {lost:?}");
    Ok(())
}

pub(crate) async fn diagnostics(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    disturb_writes(cluster).await?;
    cluster.pause_other_voters()?;
    cluster.kill(subject)?;
    cluster.spawn(subject)?;

    eventually("status", async || cluster.status(subject).await).await?;
    let mut client = cluster.client(subject).await?;
    client.admin.info(InfoRequest {}).await?;
    for path in ["/livez", "/metrics"] {
        let (status, page) = cluster.http_get(subject, path)?;
        ensure!(status == 200, "{path}: {page}");
    }

    let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let read =
        in_time("error", client.kv.range(Request::from_parts(requires_leader(), Default::default(), range))).await?;
    ensure!(read.as_ref().is_err_and(|status| status.code() == Code::Unavailable), "{read:?}");
    Ok(())
}

pub(crate) async fn lost_leader(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    let url = cluster.app_endpoint(subject)?.url();
    let (_requests, mut responses) = eventually("watch", async || {
        let (requests, mut responses) = Client::connect(&url).await?.watch_stream_with(requires_leader());
        let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
        requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
        let response = responses.message().await?.context("the stream ended")?;
        ensure!(response.created && !response.canceled, "{response:?}");
        Ok((requests, responses))
    })
    .await?;

    cluster.disturb().await?;
    cluster.pause_other_voters()?;
    let ended = in_time("end of a watch that requires a leader", responses.message()).await?;
    ensure!(ended.as_ref().is_err_and(|status| status.code() == Code::Unavailable), "{ended:?}");
    eventually("status without a leader", async || {
        let status = cluster.status(subject).await?;
        ensure!(status.leader == 0 && !status.errors.is_empty(), "{status:?}");
        Ok(())
    })
    .await
}

/// Empties all voters but one, and then the member under test. Each can reach a member that has the data.
pub(crate) async fn emptied_members(cluster: &mut Cluster) -> Result<()> {
    cluster.disturb().await?;
    let survivor = voter_under_test(cluster);
    cluster.server(survivor)?.pause(false)?;
    let majority: Vec<_> = cluster.voters().filter(|n| *n != survivor).collect();
    start_emptied(cluster, &majority).await.context("an emptied majority")?;

    cluster.unfreeze()?;
    cluster.resume(cluster.indexes()).await?;
    start_emptied(cluster, &[cluster.subject()]).await.context("one emptied member")
}

async fn start_emptied(cluster: &mut Cluster, which: &[usize]) -> Result<()> {
    let data_dirs = which.iter().map(|n| unmount(cluster, *n)).collect::<Result<Vec<_>>>()?;
    for &n in which {
        if cluster.voters().contains(&n) {
            cluster.use_founding_flags(n);
        }
        cluster.spawn(n)?;
    }
    for (&n, data_dir) in which.iter().zip(data_dirs) {
        let mut server = cluster.members[n].server.take().context("the member is not running")?;
        // Beside a cluster whose IDs a restore or recovery has changed, the member waits instead of exiting.
        retry_until_ok(|| {
            let code = server.ended()?.and_then(|status| status.code());
            let log = server.log();
            let is_waiting = code.is_none() && log.contains("because it met another cluster");
            ensure!(code == Some(EXIT_IDENTITY) || is_waiting, "exit code {code:?}: {log}");
            Ok(())
        })?;
        ensure!(!server.log().contains("ready to serve"), "{} serves an empty store", cluster.members[n].name);
        server.kill()?;
        mount(cluster, n, data_dir)?;
    }
    Ok(())
}

pub(crate) async fn needless_recovery(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    cluster.disturb().await?;
    cluster.kill(subject)?;
    cluster.members[subject].flags.push("--force-new-cluster".to_owned());
    cluster.spawn(subject)?;
    cluster.members[subject].flags.pop();

    let (status, log) = cluster.ended(subject).await?;
    ensure!(!status.success() && log.contains("of its 3 voters"), "{status}: {log}");
    Ok(())
}

pub(crate) async fn replacement(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    disturb_writes(cluster).await?;
    if cluster.situation().condition == Condition::NoQuorum {
        cluster.unfreeze()?;
    }
    cluster.stop_and_remove(subject).await?;

    cluster.spawn(subject)?;
    let (status, log) = cluster.ended(subject).await?;
    ensure!(status.code() == Some(EXIT_REMOVED), "{status}: {log}");

    cluster.join_empty(subject).await?;
    cluster.heal().await?;
    cluster.write_record().await
}

/// Goes back to the release and upgrades again. The release's conclavectl is used throughout.
pub(crate) async fn rolling_upgrade(cluster: &mut Cluster) -> Result<()> {
    let subject = cluster.subject();
    let released = Release::LATEST.programs()?;
    let run_released = async |cluster: &Cluster, line: &str| {
        let mut command = Command::new(released.join("conclavectl"));
        command.args(cluster.conclavectl(subject, line)?.get_args()).current_dir(cluster.dir());
        succeed(command).await
    };

    roll(cluster, Some(released.join("conclave"))).await.context("rolling back")?;
    let (_, old_metrics) = cluster.http_get(subject, "/metrics")?;
    fs::create_dir(cluster.dir().join("released"))?;
    for (save, restore) in [
        ("snapshot save released.snapshot", "snapshot restore released.snapshot"),
        ("backup create --to=released", "backup restore --from=released"),
    ] {
        run_released(cluster, save).await?;
        restore_into(cluster, &mut cluster.plan_restore_target()?, restore).await?;
    }

    roll(cluster, None).await.context("upgrading")?;
    let (_, metrics) = cluster.http_get(subject, "/metrics")?;
    // A metric with labels appears only with its first sample.
    let samples = old_metrics.lines().filter(|line| !line.contains(['#', '{']));
    let names = samples.filter_map(|line| line.split(' ').next());
    let missing: Vec<_> = names.filter(|name| !metrics.contains(name)).collect();
    ensure!(missing.is_empty(), "missing metrics: {missing:?}");
    for line in ["member list", "endpoint status", "alarm list", "get key", "backup create --to=released --verify"] {
        run_released(cluster, line).await?;
    }
    Ok(())
}

/// Changes the program of each member, beginning with the disturbed member under test.
async fn roll(cluster: &mut Cluster, program: Option<PathBuf>) -> Result<()> {
    disturb_writes(cluster).await?;
    for n in cluster.indexes().cycle().skip(cluster.subject()).take(cluster.members.len()) {
        cluster.stop(n).await?;
        cluster.members[n].program.clone_from(&program);
        cluster.heal().await?;
        cluster.check_records(n).await?;
        cluster.write_record().await?;
    }
    Ok(())
}

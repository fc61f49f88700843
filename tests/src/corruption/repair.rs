//! Corrupts one of three members while the others serve. The member gets no help except supervisor-style restarts.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_wire::etcdserverpb as pb;
use rand::Rng;

use super::{
    EARLIER, INTACT, NAMED, Outcome,
    contents::{copy, populate, send_request, write},
    damage_one,
};
use crate::{
    client::{Client, in_time},
    cluster::Cluster,
};

/// One start to detect the damage, one to repair it, and one spare.
const STARTS: usize = 3;
const VICTIM: usize = 2;

/// Fills the cluster, and saves the [`EARLIER`] copy of the victim's data.
pub(super) async fn prepare(cluster: &mut Cluster, rng: &mut impl Rng) -> Result<()> {
    populate(cluster).await?;
    write(&mut cluster.client(0).await?, 250, true, rng).await?;
    stop_and_copy(cluster, EARLIER).await?;
    cluster.start_member(VICTIM).await
}

async fn stop_and_copy(cluster: &mut Cluster, name: &str) -> Result<()> {
    cluster.stop(VICTIM).await?;
    // The victim may have led, and the writes that follow must not fail.
    cluster.leader().await?;

    let member = &cluster.members[VICTIM];
    // Remove quarantined files, because a member repairs itself only three times.
    let files = fs::read_dir(member.data_dir.join("log"))?.flatten().map(|file| file.path());
    files.filter(|file| file.to_string_lossy().contains(".aside-")).try_for_each(fs::remove_file)?;
    copy(&member.data_dir, &cluster.dir().join(name))
}

/// Damages one of the victim's files of this kind, and restarts it until it serves.
pub(super) async fn check(cluster: &mut Cluster, kind: &str, rng: &mut impl Rng) -> Result<Outcome> {
    let mut others = cluster.client(0).await?;
    write(&mut others, 20, true, rng).await?;
    let mut right = Vec::new();
    send_request(&cluster.urls()[0], &mut right).await?;
    stop_and_copy(cluster, INTACT).await?;
    let data = cluster.members[VICTIM].data_dir.clone();
    let (_, description) = damage_one(&data, &cluster.dir().join(EARLIER), kind, rng)?;
    let serving = tokio::spawn(serve(others));
    let outcome = supervise(cluster, &right).await.context(description.clone())?;
    serving.abort();
    serving.await.unwrap_or(Ok(())).with_context(|| format!("{description}: the others did not serve"))?;
    if matches!(outcome, Outcome::Rejected) {
        copy(&cluster.dir().join(INTACT), &data)?;
        cluster.start_member(VICTIM).await?;
    }
    Ok(outcome)
}

async fn supervise(cluster: &mut Cluster, right: &[Vec<u8>]) -> Result<Outcome> {
    let log = cluster.members[VICTIM].log.clone().context("no log file")?;
    fs::write(&log, "")?;
    for start in 1..=STARTS {
        let words = match cluster.start_member(VICTIM).await {
            Err(error) => format!("{error:#}"),
            Ok(()) if serves_all_data(cluster, right).await? => {
                let output = fs::read_to_string(&log)?;
                let has_healed = output.contains("has recovered") || output.contains("repaired a metadata file");
                return Ok(if has_healed { Outcome::Healed } else { Outcome::Harmless });
            }
            Ok(()) => cluster.members[VICTIM].server.take().context("the member was not started")?.final_log()?,
        };
        ensure!(words.contains(NAMED) && !words.contains("panicked"), "exit without a reported cause: {words}");
        if start == STARTS {
            println!("not repaired: {}", words.lines().rfind(|line| line.contains(NAMED)).unwrap_or_default());
        }
    }
    Ok(Outcome::Rejected)
}

/// Returns whether the victim can read all its data without exiting.
async fn serves_all_data(cluster: &Cluster, right: &[Vec<u8>]) -> Result<bool> {
    let mut responses = Vec::new();
    let request = in_time("answer", async {
        send_request(&cluster.urls()[VICTIM], &mut responses).await?;
        anyhow::Ok(cluster.client(VICTIM).await?.maintenance.hash(pb::HashRequest {}).await?)
    });
    let is_complete = request.await?.is_ok();
    ensure!(right.starts_with(&responses), "wrong response\n{}", cluster.logs());
    Ok(is_complete)
}

/// Sends no-op writes until one fails.
async fn serve(mut client: Client) -> Result<()> {
    let mut heartbeats = tokio::time::interval(Duration::from_millis(50));
    loop {
        heartbeats.tick().await;
        client.kv.delete_range(pb::DeleteRangeRequest { key: "none".into(), ..Default::default() }).await?;
    }
}

//! Corrupts a single member. No peer can restore its data and so mask a wrong response.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use rand::Rng;

use super::{
    EARLIER, INTACT, NAMED, Outcome,
    contents::{copy, fill_log, populate, send_request, write},
};
use crate::{client::in_time, cluster::Cluster};

const WRITES_PER_BOOT: usize = 250;

/// Gives the member a history, stops it, and saves the [`EARLIER`] and [`INTACT`] copies, the latter with a `backup`.
/// If `killed`, its last writes are only in the log; otherwise its state is flushed. Returns the correct responses.
pub(super) async fn prepare(cluster: &mut Cluster, killed: bool, rng: &mut impl Rng) -> Result<Vec<Vec<u8>>> {
    let data = cluster.members[0].data_dir.clone();
    let intact = cluster.dir().join(INTACT);
    let earlier = cluster.dir().join(EARLIER);

    // Give the member a known peer.
    let learner = cluster.add(0, true).await?;
    cluster.remove(0, cluster.has_started(0, learner).await?).await?;
    cluster.kill(learner)?;

    populate(cluster).await?;
    for boot in 0..3 {
        write(&mut cluster.client(0).await?, WRITES_PER_BOOT, boot == 1, rng).await?;
        if boot == 2 {
            // End the manifest with a flush that the log truncation depends on.
            fill_log(&cluster.client(0).await?, &data).await?;
        }
        cluster.stop(0).await?;
        copy(&data, if boot < 2 { &earlier } else { &intact })?;
        cluster.start_member(0).await?;
    }
    if killed {
        write(&mut cluster.client(0).await?, WRITES_PER_BOOT, false, rng).await?;
        cluster.kill(0)?;
        // A restart advances the sync watermark. Above it, corruption is by design indistinguishable from an
        // interrupted write.
        cluster.start_member(0).await?;
    }

    let mut responses = Vec::new();
    send_request(&cluster.members[0].url(), &mut responses).await?;
    let backup = cluster.dir().join("backup");
    cluster.ctl(0, &["snapshot", "save", &backup.display().to_string()])?;
    cluster.kill(0)?;
    if killed {
        copy(&data, &intact)?;
    }
    fs::rename(backup, intact.join("backup"))?;
    Ok(responses)
}

/// Starts the member with the damaged `file`. If it fails, putting the file back must restore all data.
pub(super) async fn check(cluster: &mut Cluster, right: &[Vec<u8>], file: &Path) -> Result<Outcome> {
    let outcome = serve(cluster, right).await?;
    if !matches!(outcome, Outcome::Harmless) {
        fs::copy(cluster.dir().join(INTACT).join(file), cluster.members[0].data_dir.join(file))?;
        let again = serve(cluster, right).await.context("with the file put back")?;
        ensure!(matches!(again, Outcome::Harmless), "{outcome:?}, and with the file put back {again:?}");
    }
    Ok(outcome)
}

async fn serve(cluster: &mut Cluster, right: &[Vec<u8>]) -> Result<Outcome> {
    let named = |words: String, outcome| {
        ensure!(words.contains(NAMED) && !words.contains("panicked"), "exit without a reported cause: {words}");
        Ok(outcome)
    };
    if let Err(error) = cluster.start_member(0).await {
        return named(format!("{error:#}"), Outcome::Rejected);
    }

    let mut server = cluster.members[0].server.take().context("the member is not running")?;
    let mut responses = Vec::new();
    let request = in_time("answer", send_request(&server.url(), &mut responses)).await?;
    let wrong = responses.iter().zip(right).position(|(now, before)| now != before);
    ensure!(wrong.is_none(), "response {wrong:?} is wrong\n{}", server.log());
    match request {
        Ok(()) => Ok(Outcome::Harmless),
        Err(error) => named(server.final_log().context(error)?, Outcome::Stopped),
    }
}

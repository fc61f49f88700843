//! Corrupts one of three members while the others serve. The member gets no help except supervisor-style restarts.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_wire::etcdserverpb as pb;
use rand::Rng;

use super::{
    NAMED, Outcome, damage_one,
    test_member::{SHORT_LOG, copy, populate, send_request, write},
};
use crate::{
    client::{Client, in_time},
    dynamic_cluster::DynamicCluster,
    process::{Kind, Server},
};

/// One start to detect the damage, one to repair it, and one spare.
const STARTS: usize = 3;
const LONG_TIMEOUT: usize = 2;

pub(super) struct RepairFixture {
    cluster: DynamicCluster,
    /// Copies of the victim's data directory: an old one, and one from just before the damage.
    earlier: PathBuf,
    intact: PathBuf,
}

impl RepairFixture {
    pub(super) async fn make(rng: &mut impl Rng) -> Result<Self> {
        let cluster = DynamicCluster::found(Kind::Conclave, 3, &SHORT_LOG).await?;
        let [earlier, intact] =
            ["earlier", "sound"].map(|end| cluster.members[LONG_TIMEOUT].data_dir.with_extension(end));
        let mut fixture = Self { cluster, earlier, intact };
        populate(&fixture.cluster).await?;
        write(&mut fixture.cluster.client(0).await?, 250, true, rng).await?;
        fixture.stop().await?;
        copy(&fixture.intact, &fixture.earlier)?;
        fixture.cluster.start(LONG_TIMEOUT)?;
        Ok(fixture)
    }

    async fn stop(&mut self) -> Result<()> {
        let member = &mut self.cluster.members[LONG_TIMEOUT];
        let mut server = member.server.take().context("the member is not running")?;
        let stopped = tokio::task::spawn_blocking(move || server.stop().map(|status| (status, server.log()))).await??;
        ensure!(stopped.0.success(), "unclean exit: {}", stopped.1);
        // Remove quarantined files, because a member repairs itself only three times.
        let files = fs::read_dir(member.data_dir.join("log"))?.flatten().map(|file| file.path());
        files.filter(|file| file.to_string_lossy().contains(".aside-")).try_for_each(fs::remove_file)?;
        copy(&member.data_dir, &self.intact)
    }

    pub(super) async fn run_with_fault(&mut self, kind: &str, rng: &mut impl Rng) -> Result<Outcome> {
        let mut others = self.cluster.client(0).await?;
        write(&mut others, 20, true, rng).await?;
        let mut right = Vec::new();
        send_request(&self.cluster.urls()[0], &mut right).await?;
        self.stop().await?;
        let data = self.cluster.members[LONG_TIMEOUT].data_dir.clone();
        let (_, description) = damage_one(&data, &self.earlier, kind, rng)?;
        let serving = tokio::spawn(serve(others));
        let outcome = self.supervise(&right).await.context(description.clone())?;
        serving.abort();
        serving.await.unwrap_or(Ok(())).with_context(|| format!("{description}: the others did not serve"))?;
        if matches!(outcome, Outcome::Rejected) {
            copy(&self.intact, &data)?;
            self.cluster.start(LONG_TIMEOUT)?;
        }
        Ok(outcome)
    }

    async fn supervise(&mut self, right: &[Vec<u8>]) -> Result<Outcome> {
        let log = self.cluster.members[LONG_TIMEOUT].options.log.clone().context("no log file")?;
        fs::write(&log, "")?;
        for start in 1..=STARTS {
            let options = self.cluster.members[LONG_TIMEOUT].options.clone();
            let started = tokio::task::spawn_blocking(move || Server::start(Kind::Conclave, &options)).await?;
            let words = match started.map(|server| self.cluster.members[LONG_TIMEOUT].server = Some(server)) {
                Err(error) => format!("{error:#}"),
                Ok(()) if self.serves_all_data(right).await? => {
                    let output = fs::read_to_string(&log)?;
                    let has_healed = output.contains("has recovered") || output.contains("repaired a metadata file");
                    return Ok(if has_healed { Outcome::Healed } else { Outcome::Harmless });
                }
                Ok(()) => self.cluster.members[LONG_TIMEOUT]
                    .server
                    .take()
                    .context("the member was not started")?
                    .final_log()?,
            };
            ensure!(words.contains(NAMED) && !words.contains("panicked"), "exit without a reported cause: {words}");
            if start == STARTS {
                println!("not repaired: {}", words.lines().rfind(|line| line.contains(NAMED)).unwrap_or_default());
            }
        }
        Ok(Outcome::Rejected)
    }

    /// Returns whether the victim can read all its data without exiting.
    async fn serves_all_data(&self, right: &[Vec<u8>]) -> Result<bool> {
        let mut responses = Vec::new();
        let request = in_time("answer", async {
            send_request(&self.cluster.urls()[LONG_TIMEOUT], &mut responses).await?;
            anyhow::Ok(self.cluster.client(LONG_TIMEOUT).await?.maintenance.hash(pb::HashRequest {}).await?)
        });
        let is_complete = request.await?.is_ok();
        ensure!(right.starts_with(&responses), "wrong response\n{}", self.cluster.logs());
        Ok(is_complete)
    }
}

/// Sends no-op writes until one fails.
async fn serve(mut client: Client) -> Result<()> {
    let mut heartbeats = tokio::time::interval(Duration::from_millis(50));
    loop {
        heartbeats.tick().await;
        client.kv.delete_range(pb::DeleteRangeRequest { key: "none".into(), ..Default::default() }).await?;
    }
}

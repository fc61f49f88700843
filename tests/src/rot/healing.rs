//! Corrupts one of three members while the others serve. The member gets no help except supervisor-style restarts.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_proto::etcdserverpb as pb;
use rand::Rng;

use super::{
    Fate, NAMED, damage_one,
    subject::{SHORT_LOG, ask, copy, furnish, write},
};
use crate::{
    client::{Client, in_time},
    growing::Growing,
    process::{Kind, Server},
};

/// One start to detect the damage, one to repair it, and one spare.
const STARTS: usize = 3;
const PATIENT: usize = 2;

pub(super) struct Ward {
    cluster: Growing,
    /// Copies of the victim's data directory: an old one, and one from just before the damage.
    earlier: PathBuf,
    sound: PathBuf,
}

impl Ward {
    pub(super) async fn make(rng: &mut impl Rng) -> Result<Self> {
        let cluster = Growing::found(Kind::Conclave, 3, &SHORT_LOG).await?;
        let [earlier, sound] = ["earlier", "sound"].map(|end| cluster.members[PATIENT].data_dir.with_extension(end));
        let mut ward = Self { cluster, earlier, sound };
        furnish(&ward.cluster).await?;
        write(&mut ward.cluster.client(0).await?, 250, true, rng).await?;
        ward.stop().await?;
        copy(&ward.sound, &ward.earlier)?;
        ward.cluster.start(PATIENT)?;
        Ok(ward)
    }

    async fn stop(&mut self) -> Result<()> {
        let member = &mut self.cluster.members[PATIENT];
        let mut server = member.server.take().context("the member is not running")?;
        let stopped = tokio::task::spawn_blocking(move || server.stop().map(|status| (status, server.log()))).await??;
        ensure!(stopped.0.success(), "unclean exit: {}", stopped.1);
        // Remove quarantined files, because a member repairs itself only three times.
        let files = fs::read_dir(member.data_dir.join("log"))?.flatten().map(|file| file.path());
        files.filter(|file| file.to_string_lossy().contains(".aside-")).try_for_each(fs::remove_file)?;
        copy(&member.data_dir, &self.sound)
    }

    pub(super) async fn suffer(&mut self, kind: &str, rng: &mut impl Rng) -> Result<Fate> {
        let mut others = self.cluster.client(0).await?;
        write(&mut others, 20, true, rng).await?;
        let mut right = Vec::new();
        ask(&self.cluster.urls()[0], &mut right).await?;
        self.stop().await?;
        let data = self.cluster.members[PATIENT].data_dir.clone();
        let (_, what) = damage_one(&data, &self.earlier, kind, rng)?;
        let serving = tokio::spawn(serve(others));
        let fate = self.supervise(&right).await.context(what.clone())?;
        serving.abort();
        serving.await.unwrap_or(Ok(())).with_context(|| format!("{what}: the others did not serve"))?;
        if matches!(fate, Fate::Refused) {
            copy(&self.sound, &data)?;
            self.cluster.start(PATIENT)?;
        }
        Ok(fate)
    }

    async fn supervise(&mut self, right: &[Vec<u8>]) -> Result<Fate> {
        let log = self.cluster.members[PATIENT].options.log.clone().context("no log file")?;
        fs::write(&log, "")?;
        for start in 1..=STARTS {
            let options = self.cluster.members[PATIENT].options.clone();
            let started = tokio::task::spawn_blocking(move || Server::start(Kind::Conclave, &options)).await?;
            let words = match started.map(|server| self.cluster.members[PATIENT].server = Some(server)) {
                Err(error) => format!("{error:#}"),
                Ok(()) if self.answers(right).await? => {
                    let said = fs::read_to_string(&log)?;
                    let has_healed = said.contains("has recovered") || said.contains("repaired a metadata file");
                    return Ok(if has_healed { Fate::Healed } else { Fate::Harmless });
                }
                Ok(()) => {
                    self.cluster.members[PATIENT].server.take().context("the member was not started")?.last_words()?
                }
            };
            ensure!(words.contains(NAMED) && !words.contains("panicked"), "exit without a reported cause: {words}");
            if start == STARTS {
                println!("not repaired: {}", words.lines().rfind(|line| line.contains(NAMED)).unwrap_or_default());
            }
        }
        Ok(Fate::Refused)
    }

    /// Returns whether the victim can read all its data without exiting.
    async fn answers(&self, right: &[Vec<u8>]) -> Result<bool> {
        let mut answers = Vec::new();
        let asked = in_time("answer", async {
            ask(&self.cluster.urls()[PATIENT], &mut answers).await?;
            anyhow::Ok(self.cluster.client(PATIENT).await?.maintenance.hash(pb::HashRequest {}).await?)
        });
        let is_whole = asked.await?.is_ok();
        ensure!(right.starts_with(&answers), "wrong response\n{}", self.cluster.logs());
        Ok(is_whole)
    }
}

/// Sends no-op writes until one fails.
async fn serve(mut client: Client) -> Result<()> {
    let mut beats = tokio::time::interval(Duration::from_millis(50));
    loop {
        beats.tick().await;
        client.kv.delete_range(pb::DeleteRangeRequest { key: "none".into(), ..Default::default() }).await?;
    }
}

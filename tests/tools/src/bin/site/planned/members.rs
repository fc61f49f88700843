//! The steps that the manual's procedures take on one member. None waits longer than the manual says.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    delay::delay,
    process::{run_within, succeed},
};

use super::cpu_limit;
use crate::{machines::MEMBERS, refusals, settings::peer_url};

const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// Each column family takes several syncs.
const DEFRAG_TIMEOUT: Duration = Duration::from_secs(120);
const REMOVED_EXIT_CODE: i32 = 79;

pub(super) struct Members {
    pub cluster: Cluster,
    has_cpu_limit: bool,
}

impl Members {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, has_cpu_limit: false }
    }

    /// Limits the running members, and those that start later.
    pub(super) fn limit_cpu(&mut self) -> Result<()> {
        self.has_cpu_limit = true;
        for member in MEMBERS {
            cpu_limit::apply(self.cluster.server(member)?.pid())?;
        }
        Ok(())
    }

    /// Runs a `conclavectl` command on a member, as the administrator.
    pub(super) async fn run(&self, through: usize, line: &str) -> Result<String> {
        succeed(self.cluster.conclavectl(through, line)?).await
    }

    /// Repeats a command that the cluster refuses until it is safe.
    async fn run_when_safe(&self, through: usize, line: &str) -> Result<String> {
        poll(line, async || self.run(through, line).await).await
    }

    async fn id(&self, member: usize) -> Result<String> {
        Ok(format!("{:x}", self.cluster.status(member).await?.header.context("missing header")?.member_id))
    }

    async fn start(&mut self, member: usize, ready_path: &str) -> Result<()> {
        self.cluster.spawn(member)?;
        if self.has_cpu_limit {
            cpu_limit::apply(self.cluster.server(member)?.pid())?;
        }
        poll(ready_path, async || {
            let (status, page) = self.cluster.http_get(member, ready_path)?;
            ensure!(status == 200, "{page}");
            Ok(())
        })
        .await
    }

    pub(super) async fn restart(&mut self, member: usize) -> Result<()> {
        self.run_when_safe(member, &format!("cluster can-stop {}", self.id(member).await?)).await?;
        refusals::check_before_restart(&self.cluster, member).await?;
        self.cluster.stop(member).await?;
        self.start(member, "/readyz").await
    }

    pub(super) async fn make_leader(&self, member: usize) -> Result<()> {
        self.run_when_safe(self.cluster.leader().await?, &format!("move-leader {}", self.id(member).await?)).await?;
        ensure!(self.cluster.leader().await? == member, "the leadership did not move");
        Ok(())
    }

    pub(super) async fn defragment(&self, member: usize) -> Result<()> {
        let command = self.cluster.conclavectl(member, &format!("defrag --command-timeout={DEFRAG_TIMEOUT:?}"))?;
        let ended = tokio::task::spawn_blocking(|| run_within(command, DEFRAG_TIMEOUT)).await??;
        ensure!(ended.status.success(), "{ended:?}");
        Ok(())
    }

    /// Adds a learner, and starts it with the settings that `member add` prints.
    async fn add_learner(&mut self, through: usize, new: usize) -> Result<()> {
        let line = format!("member add {} --peer-urls={} --learner", self.cluster.members[new].name, peer_url(new));
        let printed = self.run_when_safe(through, &line).await?;
        let listed = printed.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="));

        let member = &mut self.cluster.members[new];
        member.initial_cluster = listed.with_context(|| printed.clone())?.trim_matches('"').to_owned();
        member.flags.push("--initial-cluster-state=existing".to_owned());
        self.start(new, "/readyz/serializable_read").await
    }

    pub(super) async fn add_voter(&mut self, through: usize, new: usize) -> Result<()> {
        self.add_learner(through, new).await?;
        self.run_when_safe(through, &format!("member promote {}", self.id(new).await?)).await.map(drop)
    }

    pub(super) async fn replace(&mut self, through: usize, old: usize, new: usize) -> Result<()> {
        self.add_learner(through, new).await?;
        self.run_when_safe(through, &format!("cluster replace {} {}", self.id(old).await?, self.id(new).await?))
            .await?;
        self.clear_machine(old).await
    }

    pub(super) async fn remove(&mut self, through: usize, old: usize) -> Result<()> {
        let id = self.id(old).await?;
        self.run_when_safe(through, &format!("cluster can-remove {id}")).await?;
        self.run_when_safe(through, &format!("member remove {id}")).await?;
        self.clear_machine(old).await
    }

    /// Waits until a removed member has exited, and deletes its data.
    async fn clear_machine(&mut self, removed: usize) -> Result<()> {
        let (status, log) = self.cluster.ended(removed).await?;
        ensure!(status.code() == Some(REMOVED_EXIT_CODE), "{status}: {log}");
        Ok(fs::remove_dir_all(&self.cluster.members[removed].data_dir)?)
    }
}

/// Like [`eventually`], at the pace of an administrator's script.
async fn poll<T>(description: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    eventually(&format!("success of `{description}`"), async || {
        let outcome = attempt().await;
        if outcome.is_err() {
            delay(RETRY_PAUSE, "each attempt costs the member a TLS handshake").await;
        }
        outcome
    })
    .await
}

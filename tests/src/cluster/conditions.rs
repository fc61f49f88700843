//! Begins and ends what goes wrong midway in a situation: its condition, and a change of credentials.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_sim::situation::{Access, Condition};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use futures::future::try_join_all;

use super::{APP, Cluster, ELECTION_TIMEOUT, PASSWORD, eventually};
use crate::{chaos::clocks::STEPS, client::in_time, process::Tracer};

/// How long a client waits for a disturbed cluster. A member notices the loss of its leader within this time.
const PATIENCE: Duration = ELECTION_TIMEOUT.saturating_mul(3);
/// The entries by which apply falls behind.
const BACKLOG_ENTRIES: u64 = 300;

impl Cluster {
    /// Changes the application's credentials if the situation says so, and begins its condition.
    pub async fn disturb(&mut self) -> Result<()> {
        self.setting.disturbances += 1;
        match self.situation().access {
            Access::Open | Access::Passwords | Access::Certificates => {}
            Access::Changed => {
                // The second change lets running clients log in again.
                for password in ["another-password", PASSWORD] {
                    self.administer(async |admin| admin.change_password(APP, password).await).await?;
                }
            }
            Access::Revoked => self.administer(async |admin| admin.revoke_role(APP, APP).await).await?,
        }

        match self.situation().condition {
            Condition::Healthy => Ok(()),
            Condition::NoSpace => self.raise_nospace().await,
            Condition::NoQuorum => self.pause_other_voters(),
            Condition::ApplyBehind => self.stall_apply().await,
            Condition::WrongClock => {
                self.setting.clock.as_ref().context("no clock")?.set(STEPS[self.setting.disturbances % STEPS.len()])
            }
        }
    }

    /// Returns how often the cluster has been disturbed.
    #[must_use]
    pub fn disturbances(&self) -> usize {
        self.setting.disturbances
    }

    /// Undoes [`Self::disturb`], starts stopped members, and waits until all serve. A wrong clock stays wrong.
    pub async fn heal(&mut self) -> Result<()> {
        self.unfreeze()?;
        self.resume(self.indexes()).await?;
        if self.situation().condition == Condition::NoSpace {
            self.disarm(self.subject()).await?;
        }
        if self.situation().access == Access::Revoked {
            self.administer(async |admin| admin.grant_role(APP, APP).await).await?;
        }
        Ok(())
    }

    /// Lets paused members and stalled threads continue.
    pub fn unfreeze(&mut self) -> Result<()> {
        for member in &mut self.members {
            member.stalled_apply = None;
            member.server.iter().try_for_each(|server| server.pause(false))?;
        }
        Ok(())
    }

    /// Returns whether the application's writes must succeed while the cluster is disturbed.
    #[must_use]
    pub fn is_unimpeded(&self) -> bool {
        let situation = self.situation();
        matches!(situation.condition, Condition::Healthy | Condition::WrongClock) && situation.access != Access::Revoked
    }

    /// Runs the application's work on a disturbed cluster. Returns `None` if it failed or was cancelled, which is an
    /// error unless the situation explains it.
    pub async fn attempt<T, E: Into<anyhow::Error>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<T>> {
        if self.is_unimpeded() {
            return in_time("result", work).await?.map(Some).map_err(Into::into);
        }
        Ok(tokio::time::timeout(PATIENCE, work).await.ok().and_then(Result::ok))
    }

    /// Leaves the member under test without a quorum.
    pub fn pause_other_voters(&self) -> Result<()> {
        self.voters().filter(|n| *n != self.subject()).try_for_each(|n| self.server(n)?.pause(true))
    }

    /// Clears all alarms through member `n`.
    pub async fn disarm(&self, n: usize) -> Result<()> {
        eventually("cleared alarms", async || {
            let admin = self.root(n).await?.admin();
            for alarm in admin.alarms().await? {
                admin.disarm(alarm).await?;
            }
            Ok(())
        })
        .await
    }

    /// Commits log entries through member `n` that change no data, and that NOSPACE does not prevent.
    pub async fn commit_no_ops(&self, n: usize, entries: u64) -> Result<()> {
        let client = self.client(n).await?;
        let delete = pb::DeleteRangeRequest { key: vec![b'x'; 400].into(), ..Default::default() };
        try_join_all((0..entries).map(|_| async { client.kv.clone().delete_range(delete.clone()).await })).await?;
        Ok(())
    }

    async fn raise_nospace(&self) -> Result<()> {
        eventually("NOSPACE alarm", async || {
            let alarm = pb::AlarmRequest {
                action: AlarmAction::Activate.into(),
                // An alarm that names a member would end when that member restarts with enough space.
                member_id: 0,
                alarm: pb::AlarmType::Nospace.into(),
            };
            self.client(self.subject()).await?.maintenance.alarm(alarm).await?;
            Ok(())
        })
        .await
    }

    async fn stall_apply(&mut self) -> Result<()> {
        let subject = self.subject();
        let tracer = Tracer::stall_apply(self.server(subject)?)?;
        self.members[subject].stalled_apply = Some(tracer);

        eventually("backlog of committed entries", async || {
            self.commit_no_ops(self.voter_besides(subject), BACKLOG_ENTRIES / 3).await?;
            let status = self.status(subject).await?;
            ensure!(status.raft_index >= status.raft_applied_index + BACKLOG_ENTRIES, "{status:?}");
            Ok(())
        })
        .await
    }
}

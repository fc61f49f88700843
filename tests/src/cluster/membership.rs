//! Adds, lists and removes the members of a running [`Cluster`].

use anyhow::{Context, Result};
use conclave_wire::etcdserverpb as pb;

use super::{Cluster, eventually};
use crate::etcdctl::Bare;

impl Cluster {
    /// Finds a member's index in [`Self::members`] by its peer URL.
    #[must_use]
    pub fn index_of(&self, member: &pb::Member) -> Option<usize> {
        let url = member.peer_ur_ls.first()?;
        self.members.iter().position(|one| *url == one.peer_url())
    }

    /// Adds a member with etcdctl and starts it with the printed settings, as etcd documents.
    ///
    /// # Errors
    /// Fails if it cannot be added or spawned.
    pub async fn add(&mut self, through: usize, learner: bool) -> Result<usize> {
        let n = self.plan_added(through, learner).await?;
        self.spawn(n)?;
        Ok(n)
    }

    /// Adds a member with etcdctl without starting it.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn plan_added(&mut self, through: usize, learner: bool) -> Result<usize> {
        self.plan_added_by(&Bare::new(self.members[through].client), learner.then_some("--learner")).await
    }

    /// Adds a read replica with conclavectl without starting it.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn plan_read_replica(&mut self, through: usize) -> Result<usize> {
        let ctl = Bare::conclavectl(self.members[through].client)?;
        self.plan_added_by(&ctl, Some("--read-replica")).await
    }

    async fn plan_added_by(&mut self, ctl: &Bare, role_flag: Option<&str>) -> Result<usize> {
        let n = self.plan_member()?;
        let name = self.members[n].name.clone();
        let url = format!("--peer-urls={}", self.members[n].peer_url());
        let mut args = vec!["member", "add", &name, &url];
        args.extend(role_flag);
        // A change is rejected until the previous new member has been connected long enough.
        let printed = eventually("successful member add", async || ctl.succeed(&args, "")).await?;

        self.members[n].initial_cluster = printed
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=\""))
            .and_then(|line| line.strip_suffix('"'))
            .with_context(|| printed.clone())?
            .to_owned();
        self.members[n].flags.push("--initial-cluster-state=existing".to_owned());
        Ok(n)
    }

    /// Stops member `n`, and removes it from the cluster.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn stop_and_remove(&mut self, n: usize) -> Result<()> {
        self.stop(n).await?;
        eventually("member removal", async || {
            let Some(member) = self.listed(n).await? else { return Ok(()) };
            Ok(self.root(self.voter_besides(n)).await?.admin().remove_member(member.id).await?)
        })
        .await
    }

    /// Adds the stopped member `n` with an empty data directory and its role in the situation, and waits until it
    /// serves.
    ///
    /// # Errors
    /// Fails on timeout, or if its first answer lacks an acknowledged record.
    pub async fn join_empty(&mut self, n: usize) -> Result<()> {
        let through = self.voter_besides(n);
        let admin = self.root(through).await?.admin();
        let is_voter = self.voters().contains(&n);
        let url = self.members[n].peer_url();
        let table = eventually("added member", async || {
            match self.listed(n).await? {
                Some(_) => {}
                None if is_voter => drop(admin.add_learner(&[&url]).await?),
                None => drop(admin.add_read_replica(&[&url]).await?),
            }
            self.table(through).await
        })
        .await?;

        if self.members[n].data_dir.exists() {
            std::fs::remove_dir_all(&self.members[n].data_dir)?;
        }
        self.members[n].initial_cluster = self.initial_cluster(table.iter().filter_map(|member| self.index_of(member)));
        self.members[n].flags = vec!["--initial-cluster-state=existing".to_owned()];
        self.spawn(n)?;

        let promotion = eventually("promotion", async || {
            let member = self.listed(n).await?.context("the new member is not listed")?;
            if is_voter && member.is_learner {
                admin.promote_member(member.id).await?;
            }
            Ok(())
        });
        tokio::try_join!(promotion, self.check_records(n))?;
        self.resume([n]).await
    }

    /// Returns the entry for member `n` in another voter's member list.
    async fn listed(&self, n: usize) -> Result<Option<pb::Member>> {
        Ok(self.table(self.voter_besides(n)).await?.into_iter().find(|member| self.index_of(member) == Some(n)))
    }

    /// Returns the member list from member `n`.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn table(&self, n: usize) -> Result<Vec<pb::Member>> {
        let mut client = self.client(n).await?;
        let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?;
        Ok(list.into_inner().members)
    }

    /// Returns the ID of the named member.
    ///
    /// # Errors
    /// Fails if it is not listed.
    pub async fn id(&self, n: usize, name: &str) -> Result<u64> {
        let table = self.table(n).await?;
        Ok(table.iter().find(|member| member.name == name).with_context(|| format!("{table:?}"))?.id)
    }

    /// Waits until a new member has published its name through the log.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn has_started(&self, n: usize, new_member: usize) -> Result<u64> {
        let started = eventually("running new member", async || self.id(n, &self.members[new_member].name).await).await;
        started.with_context(|| self.logs())
    }

    /// Removes a member with etcdctl, with retries.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn remove(&self, through: usize, id: u64) -> Result<()> {
        let hex = format!("{id:x}");
        let others = |n: &usize| *n != through && self.members[*n].server.is_some();
        let others: Vec<_> = (0..self.members.len()).filter(others).collect();
        eventually("successful member removal", async || {
            let Err(error) = self.ctl(through, &["member", "remove", &hex]) else { return Ok(()) };
            // A member that removes itself may exit before it responds.
            for other in &others {
                if self.table(*other).await.is_ok_and(|table| table.iter().all(|member| member.id != id)) {
                    return Ok(());
                }
            }
            Err(error)
        })
        .await
    }
}

//! A cluster of the previous release is upgraded member by member while clients write.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_state::state::LEVEL;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, ctl, metric, root, run_to_end},
    release::Release,
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

async fn make_leader(cluster: &Cluster, member: usize) -> Result<()> {
    eventually("leadership transfer", async || {
        let status =
            Client::connect(&cluster.members[member].url()).await?.maintenance.status(pb::StatusRequest {}).await?;
        let target_id = status.into_inner().header.context("missing header")?.member_id;
        let mut leader = Client::connect(&cluster.members[cluster.leader().await?].url()).await?;
        leader.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await?;
        Ok(())
    })
    .await
}

/// Has `member` propose a lease, a transaction and a revocation, and checks that all members get the same key space.
async fn check_replication(cluster: &Cluster, member: usize) -> Result<()> {
    let mut client = Client::connect(&cluster.members[member].url()).await?;
    let lease = client.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.into_inner().id;
    let put = |key: &'static str| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            lease,
            ..Default::default()
        })),
    };
    client.kv.txn(pb::TxnRequest { success: vec![put("b"), put("a")], ..Default::default() }).await?;
    let revoked = client.lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await?;
    let (revision, mut hashes) = (revoked.into_inner().header.context("missing header")?.revision, Vec::new());
    cluster.caught_up().await?;
    for url in cluster.urls() {
        hashes.push(
            Client::connect(&url).await?.maintenance.hash_kv(pb::HashKvRequest { revision }).await?.into_inner().hash,
        );
    }
    ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "at revision {revision}: {hashes:?}");
    Ok(())
}

/// A cluster of three with clients that write all the time.
struct Upgrade {
    cluster: Cluster,
    writers: Writers,
    released: PathBuf,
}

impl Upgrade {
    /// Starts the previous release. Its cluster has the feature level of `creator`.
    async fn start(creator: Release) -> Result<Self> {
        let released = Release::LATEST.programs()?.join("conclave");
        let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
        cluster.use_previous_release()?;
        if creator != Release::LATEST {
            cluster.restore_data_of(creator)?;
        }
        cluster.start_members(&[0, 1, 2])?;
        cluster.wait_for_feature_level(creator.level()).await?;

        let writers = Writers::throttled(cluster.urls(), 6, "w", Duration::from_millis(20));
        writers.more(100).await?;
        Ok(Self { cluster, writers, released })
    }

    /// Restarts a member as `program`, or as this version.
    async fn restart(&mut self, member: usize, program: Option<PathBuf>) -> Result<()> {
        // One member crashes, so that each version replays a log of the other.
        if member == 1 {
            self.cluster.kill(member)?;
        } else {
            self.cluster.members[member].server.take().context("a running member")?.stop()?;
        }
        self.writers.more(100).await?;
        self.cluster.members[member].program = program;
        self.cluster.start_members(&[member])?;

        // Until the last step, members 0 and 2 have different versions. Each leads while the other forwards to it.
        for (leader, follower) in [(0, 2), (2, 0)] {
            make_leader(&self.cluster, leader).await?;
            self.writers.more(100).await?;
            check_replication(&self.cluster, follower).await.with_context(|| self.cluster.logs())?;
        }
        Ok(())
    }

    async fn expect_metric(&self, name: &str, expected: u32) -> Result<()> {
        eventually(name, async || {
            for member in &self.cluster.members {
                let value = metric(member.client, name)?;
                ensure!(value == f64::from(expected), "{} reports {value}, not {expected}", member.name);
            }
            Ok(())
        })
        .await
    }

    fn finalize(&self) -> Result<String> {
        ctl(root(), &format!("--endpoints={} upgrade finalize", self.cluster.members[0].client))
    }

    async fn upgrade_all(&mut self, old_level: u32) -> Result<()> {
        for member in 0..2 {
            self.restart(member, None).await?;
            let refusal = self.finalize().err().context("finalized beside an old member")?.to_string();
            ensure!(refusal.contains(&self.cluster.members[2].name), "{refusal}");
            self.expect_metric("conclave_feature_level", old_level).await?;
        }
        self.restart(2, None).await?;
        self.expect_metric("conclave_upgrade_finalization_pending", 1).await?;
        self.expect_metric("conclave_feature_level", old_level).await
    }

    /// Finalizes, and checks that the release then refuses the data and that no write was lost.
    async fn finish(mut self) -> Result<()> {
        self.finalize()?;
        self.expect_metric("conclave_feature_level", LEVEL).await?;
        self.writers.more(100).await?;

        self.cluster.members[0].server.take().context("a running member")?.stop()?;
        let mut released = Command::new(&self.released);
        released.args(self.cluster.command(0)?.get_args());
        let refused = run_to_end(released)?;
        ensure!(refused.status.code() == Some(78), "{refused:?}");
        self.cluster.start_members(&[0])?;

        let acknowledged = self.writers.stop()?;
        self.cluster.wait_converged().await?;
        for url in self.cluster.urls() {
            acknowledged.check(&url, "w").await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn a_rolling_upgrade_loses_no_write() -> Result<()> {
    let mut upgrade = Upgrade::start(Release::LATEST).await?;
    upgrade.upgrade_all(Release::LATEST.level()).await?;
    upgrade.finish().await
}

#[tokio::test]
async fn a_cluster_that_was_never_finalized_is_upgraded_in_the_same_way() -> Result<()> {
    let mut upgrade = Upgrade::start(Release::V0_1).await?;
    upgrade.upgrade_all(Release::V0_1.level()).await?;
    upgrade.finish().await
}

#[tokio::test]
#[ignore = "long: restarts each member six times"]
async fn all_members_roll_back_until_the_upgrade_is_finalized() -> Result<()> {
    for creator in [Release::LATEST, Release::V0_1] {
        let mut upgrade = Upgrade::start(creator).await?;
        upgrade.upgrade_all(creator.level()).await?;
        for member in 0..3 {
            upgrade.restart(member, Some(upgrade.released.clone())).await?;
        }
        upgrade.upgrade_all(creator.level()).await?;
        upgrade.finish().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_outdated_learner_stops_after_a_finalization_and_is_not_promoted() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    cluster.use_previous_release()?;
    cluster.start_member(0).await?;
    cluster.wait_for_feature_level(Release::LATEST.level()).await?;
    let learner = cluster.plan_added(0, true).await?;
    cluster.use_previous_release()?;
    cluster.spawn(learner)?;
    let id = cluster.has_started(0, learner).await?;

    cluster.stop(0).await?;
    cluster.members[0].program = None;
    cluster.start_member(0).await?;
    let address = cluster.members[0].client;
    let run = |line: &str| ctl(root(), &format!("--endpoints={address} {line}"));
    eventually("finalization", async || run("upgrade finalize --voters-only")).await?;

    // The learner counts as not in sync until it has published its level.
    let promotion = eventually("the learner's level", async || match run(&format!("member promote {id:x}")) {
        Err(error) if error.to_string().contains("in sync with leader") => Err(error),
        decided => Ok(decided),
    });
    let refusal = promotion.await?.err().context("promoted an outdated learner")?.to_string();
    ensure!(refusal.contains("does not support feature level"), "{refusal}");

    let _writers = Writers::throttled(vec![cluster.members[0].url()], 1, "w", Duration::from_millis(100));
    let (status, log) = cluster.ended(learner).await?;
    ensure!(status.code() == Some(70), "{status}: {log}");
    Ok(())
}

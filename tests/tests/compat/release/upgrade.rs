//! A cluster of each release is upgraded member by member while clients write.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_state::{state::LEVEL, version::LAST_AUTOMATIC_LEVEL};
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
    async fn from(release: Release) -> Result<Self> {
        let released = release.programs()?.join("conclave");
        let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
        cluster.members.iter_mut().for_each(|member| member.program = Some(released.clone()));
        cluster.start_members(&[0, 1, 2])?;
        cluster.wait_for_feature_level(release.level()).await?;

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

    /// Restarts every member as `program`, or as this version. Both have the same formats, so nothing awaits finalization.
    async fn restart_all(&mut self, program: Option<PathBuf>) -> Result<()> {
        for member in 0..3 {
            self.restart(member, program.clone()).await?;
        }
        self.expect_metric("conclave_feature_level", LEVEL).await?;
        self.expect_metric("conclave_upgrade_finalization_pending", 0).await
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
        self.expect_metric("conclave_feature_level", old_level.max(LAST_AUTOMATIC_LEVEL)).await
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

        self.check_writes().await
    }

    async fn check_writes(self) -> Result<()> {
        let acknowledged = self.writers.stop()?;
        self.cluster.wait_converged().await?;
        for url in self.cluster.urls() {
            acknowledged.check(&url, "w").await?;
        }
        Ok(())
    }
}

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn a_rolling_upgrade_loses_no_write() -> Result<()> {
    let mut upgrade = Upgrade::from(Release::FirstBuild).await?;
    upgrade.upgrade_all(Release::FirstBuild.level()).await?;
    upgrade.finish().await
}

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn all_members_roll_back_until_the_upgrade_is_finalized() -> Result<()> {
    for release in [Release::V0_1, Release::V0_2, Release::V0_3, Release::V0_4] {
        let mut upgrade = Upgrade::from(release).await?;
        upgrade.upgrade_all(release.level()).await?;
        for member in 0..3 {
            upgrade.restart(member, Some(upgrade.released.clone())).await?;
        }
        upgrade.upgrade_all(release.level()).await?;
        upgrade.finish().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_upgrade_from_the_latest_release_loses_no_write() -> Result<()> {
    let mut upgrade = Upgrade::from(Release::LATEST).await?;
    upgrade.restart_all(None).await?;
    upgrade.check_writes().await
}

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn a_release_of_the_same_level_rolls_back_after_a_finalization() -> Result<()> {
    let mut upgrade = Upgrade::from(Release::V0_5).await?;
    upgrade.restart_all(None).await?;
    upgrade.finalize()?;
    upgrade.restart_all(Some(upgrade.released.clone())).await?;
    upgrade.check_writes().await
}

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn a_member_with_large_values_rolls_back_until_the_level_is_raised() -> Result<()> {
    let released = Release::FirstBuild.programs()?.join("conclave");
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    // Member 0 starts new, so that the release opens files which this version created.
    cluster.members[1..].iter_mut().for_each(|member| member.program = Some(released.clone()));
    cluster.start_members(&[0, 1, 2])?;
    for (round, program) in (0..).zip([Some(released), None]) {
        for number in 0..15 {
            let value = vec![round + number; 500_000].into();
            let put = pb::PutRequest { key: format!("k{}", number % 4).into(), value, ..Default::default() };
            eventually("a put", async || {
                Ok(Client::connect(&cluster.members[0].url()).await?.kv.put(put.clone()).await?)
            })
            .await?;
        }
        cluster.members[0].server.take().context("a running member")?.stop()?;
        cluster.members[0].program = program;
        cluster.start_members(&[0])?;
        eventually("agreement on the hash of all records", async || {
            let mut hashes = Vec::new();
            for url in cluster.urls() {
                hashes.push(Client::connect(&url).await?.maintenance.hash(pb::HashRequest {}).await?.into_inner().hash);
            }
            ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
            Ok(())
        })
        .await?;
        ensure!(metric(cluster.members[0].client, "conclave_archives_installed_total")? == 0.0, "{}", cluster.logs());
    }
    Ok(())
}

/// Keys-only lists use an index that the release does not maintain.
#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn a_keys_only_list_shows_the_writes_of_a_rollback() -> Result<()> {
    let released = Release::V0_1.programs()?.join("conclave");
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    for (writes_so_far, is_released) in (0..).zip([true, false, true, false, false]) {
        cluster.members[0].program = is_released.then(|| released.clone());
        cluster.start_member(0).await?;
        cluster.wait_for_feature_level(Release::V0_1.level()).await?;
        let mut client = Client::connect(&cluster.members[0].url()).await?;

        let list = pb::RangeRequest { key: "k".into(), range_end: "l".into(), keys_only: true, ..Default::default() };
        let versions: Vec<_> = client.kv.range(list).await?.into_inner().kvs.iter().map(|kv| kv.version).collect();
        ensure!(writes_so_far == 0 || versions == [writes_so_far; 100], "after {writes_so_far} writes: {versions:?}");

        for number in 0..100 {
            let key = format!("k{number}").into();
            client.kv.put(pb::PutRequest { key, value: vec![7; 2000].into(), ..Default::default() }).await?;
        }
        cluster.stop(0).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn an_outdated_learner_stops_after_a_finalization_and_is_not_promoted() -> Result<()> {
    let released = Release::V0_1.programs()?.join("conclave");
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    cluster.members[0].program = Some(released.clone());
    cluster.start_member(0).await?;
    cluster.wait_for_feature_level(Release::V0_1.level()).await?;
    let learner = cluster.plan_added(0, true).await?;
    cluster.members[learner].program = Some(released);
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

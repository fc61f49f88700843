//! A cluster of the release is upgraded member by member while clients write.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_state::state::LEVEL;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, metric, root},
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

const RELEASED_LEVEL: u32 = 1;

fn released_server() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("CONCLAVE_RELEASED_BIN") {
        return Ok(path.into());
    }
    let built = Command::new(root().join("scripts/released.sh")).stderr(Stdio::inherit()).output()?;
    ensure!(built.status.success(), "scripts/released.sh failed ({})", built.status);
    Ok(PathBuf::from(String::from_utf8(built.stdout)?.trim()).join("conclave"))
}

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

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn a_rolling_upgrade_loses_no_write() -> Result<()> {
    let (released, mut cluster) = (released_server()?, Cluster::plan(Kind::Conclave, 3, 1)?);
    cluster.members.iter_mut().for_each(|member| member.program = Some(released.clone()));
    cluster.start_members(&[0, 1, 2])?;
    let writers = Writers::throttled(cluster.urls(), 6, "w", Duration::from_millis(20));
    writers.more(100).await?;
    for upgraded in 0..3 {
        // One member crashes, so that the new version replays a log of the old one.
        if upgraded == 1 {
            cluster.kill(upgraded)?;
        } else {
            cluster.members[upgraded].server.take().context("a running member")?.stop()?;
        }
        writers.more(100).await?;
        cluster.members[upgraded].program = None;
        cluster.start_members(&[upgraded])?;
        // Until the last step, member 0 is new and member 2 is old. Each leads while the other forwards to it.
        for (leader, follower) in [(0, 2), (2, 0)] {
            make_leader(&cluster, leader).await?;
            writers.more(100).await?;
            check_replication(&cluster, follower).await.with_context(|| cluster.logs())?;
        }
        let expected = f64::from(if upgraded == 2 { LEVEL } else { RELEASED_LEVEL });
        eventually("agreement on the feature level", async || {
            for member in &cluster.members {
                let level = metric(member.client, "conclave_feature_level")?;
                ensure!(level == expected, "{} is at level {level}, not {expected}", member.name);
            }
            Ok(())
        })
        .await?;
    }
    writers.more(100).await?;
    let acknowledged = writers.stop()?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w").await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: builds the released commit once"]
async fn a_member_with_large_values_rolls_back_until_the_level_is_raised() -> Result<()> {
    let (released, mut cluster) = (released_server()?, Cluster::plan(Kind::Conclave, 3, 1)?);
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

//! Changes the leader while a vote takes longer to sync than the default election timeout.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, SlowDisk},
};
use conclave_wire::etcdserverpb::MoveLeaderRequest;

use super::put;

const SYNC_TIME: Duration = Duration::from_millis(700);

/// Three members whose two followers have slow disks.
struct SlowFollowers {
    _disks: Vec<SlowDisk>,
    cluster: Cluster,
    leader: usize,
    follower: usize,
}

impl SlowFollowers {
    async fn start() -> Result<Self> {
        let cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
        let leader = cluster.leader().await?;
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        let disks = followers.iter().map(|n| SlowDisk::of(cluster.server(*n)?, SYNC_TIME)).collect::<Result<_>>()?;

        let slow = Self { _disks: disks, cluster, leader, follower: followers[0] };
        slow.write().await?;
        Ok(slow)
    }

    async fn write(&self) -> Result<()> {
        eventually("write", async || put(&self.cluster.client(self.follower).await?, "k", "v", 0).await).await.map(drop)
    }
}

#[tokio::test]
async fn slow_followers_replace_a_killed_leader() -> Result<()> {
    let mut slow = SlowFollowers::start().await?;
    slow.cluster.kill(slow.leader)?;
    slow.write().await
}

#[tokio::test]
async fn a_stopping_leader_stays_to_vote_for_a_slow_successor() -> Result<()> {
    let mut slow = SlowFollowers::start().await?;
    let term = slow.cluster.status(slow.leader).await?.raft_term;

    slow.cluster.stop(slow.leader).await?;
    slow.write().await?;
    let elections = slow.cluster.status(slow.follower).await?.raft_term - term;
    ensure!(elections == 1, "the handover took {elections} elections");
    Ok(())
}

#[tokio::test]
async fn leadership_moves_to_a_slow_follower() -> Result<()> {
    let slow = SlowFollowers::start().await?;
    let target_id = slow.cluster.status(slow.follower).await?.header.unwrap_or_default().member_id;

    slow.cluster.client(slow.leader).await?.maintenance.move_leader(MoveLeaderRequest { target_id }).await?;
    ensure!(slow.cluster.leader().await? == slow.follower, "another member took over");
    slow.write().await
}

//! Restores the last backup into a new cluster, and compares that with the aged one.

use std::{fs, net::SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{KeyValue, Keys};
use conclave_tests::{
    cluster::{Cluster, eventually},
    delay::delay,
    process::{free_ports, succeed},
};

use crate::{
    application::zookeeper,
    deployment::{BACKUP_DIR, BACKUP_INTERVAL, Deployment, KEPT_BACKUPS},
};

const MAX_SETTLING_ROUNDS: usize = 6;

#[derive(PartialEq)]
struct Contents {
    revision: i64,
    keys: Vec<KeyValue>,
    leases: Vec<i64>,
    users: Vec<String>,
    znode: Vec<u8>,
}

impl Contents {
    async fn of(cluster: &Cluster, zookeeper: SocketAddr) -> Result<Self> {
        let client = cluster.root(0).await?;
        let listing = client.list(&Keys::prefix("")).await?;
        let mut leases = client.admin().leases().await?;
        leases.sort_unstable();
        let users = client.admin().users().await?;
        let znode = eventually("znode", async || zookeeper::read_setting(zookeeper).await).await?;
        Ok(Self { revision: listing.revision, keys: listing.kvs, leases, users, znode })
    }
}

/// Call this when the load has ended. It stops the backup schedule.
pub(crate) async fn check_last_backup(deployment: &mut Deployment) -> Result<()> {
    let expected = settled_contents(deployment).await;
    let status = deployment.backups.stop()?;
    let cluster = &deployment.cluster;
    fs::write(cluster.dir().join("backups.log"), deployment.backups.log())?;
    // Code 5 means that the stop interrupted a backup.
    ensure!(matches!(status.code(), Some(0 | 5)), "the backup schedule ended with {status}");
    let expected = expected?;
    let last = *deployment.backup_reports().last().context("no backup")?;
    ensure!(last.contains(&format!("revision {},", expected.revision)), "the last backup is outdated: {last}");
    check_restore(cluster, "", &expected).await?;

    // Leases were still expiring when the oldest backup was taken, so it needs its increments.
    let oldest = deployment.backup_reports().into_iter().nth_back(KEPT_BACKUPS - 1).context("too few backups")?;
    let name = oldest.split(' ').nth(1).context("no backup name")?;
    check_restore(cluster, &format!("{name} --to-end"), &expected).await
}

async fn check_restore(cluster: &Cluster, selection: &str, expected: &Contents) -> Result<()> {
    let mut target = cluster.plan_restore_target()?;
    let (zookeeper, _) = free_ports()?;
    target.flags.push(format!("--listen-zookeeper-urls=zk://{zookeeper}"));
    let restore =
        format!("backup restore {selection} --from={BACKUP_DIR} --bump-revision=0 {}", target.restore_flags(0));
    succeed(cluster.conclavectl(0, &restore)?).await?;
    target.resume([0]).await?;

    let restored = Contents::of(&target, zookeeper).await?;
    ensure!(restored.keys == expected.keys, "the keys differ");
    ensure!(restored.znode == expected.znode, "the znode differs");
    ensure!(restored == *expected, "the revision, the leases or the users differ");
    println!("\nRestored {} keys at revision {}.", restored.keys.len(), restored.revision);
    Ok(())
}

/// Waits until the last leases of the load have expired, and a backup has been taken since.
async fn settled_contents(deployment: &Deployment) -> Result<Contents> {
    let mut former = None;
    for _ in 0..MAX_SETTLING_ROUNDS {
        let current = Contents::of(&deployment.cluster, deployment.zookeeper[0]).await?;
        if former.as_ref() == Some(&current) {
            return Ok(current);
        }
        former = Some(current);
        delay(2 * BACKUP_INTERVAL, "nothing may change during a whole backup").await;
    }
    bail!("the cluster still changes after the end of the load")
}

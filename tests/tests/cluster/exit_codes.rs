//! An administrative command succeeds only if its work is done.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, run_async, succeed},
};
use conclave_wire::etcdserverpb as pb;

async fn fails(cluster: &Cluster, n: usize, line: &str, reason: &str) -> Result<()> {
    let ended = run_async(cluster.conclavectl(n, line)?).await?;
    ensure!(!ended.status.success() && ended.stderr.contains(reason), "{line}: {ended:?}");
    Ok(())
}

#[tokio::test]
async fn a_physical_compaction_returns_when_the_space_is_free() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let mut client = cluster.client(0).await?;
    let mut revision = 0;
    for _ in 0..20 {
        let value: Vec<u8> =
            std::iter::repeat_with(rand::random::<u64>).take(12_500).flat_map(u64::to_le_bytes).collect();
        let put = pb::PutRequest { key: "key".into(), value: value.into(), ..Default::default() };
        revision = client.kv.put(put).await?.into_inner().header.context("no header")?.revision;
    }
    // This moves the history from memory into files.
    succeed(cluster.conclavectl(0, "defrag")?).await?;
    let before = cluster.status(0).await?.db_size;

    succeed(cluster.conclavectl(0, &format!("compaction {revision} --physical"))?).await?;
    let after = cluster.status(0).await?.db_size;
    ensure!(after < before / 3, "{after} of {before} bytes are left");
    Ok(())
}

#[tokio::test]
async fn freeing_space_returns_although_the_store_stays_above_its_quota() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &["--quota-backend-bytes=1"]).await?;
    fails(&cluster, 0, "put key value", "space exceeded").await?;

    succeed(cluster.conclavectl(0, "compaction 1 --physical")?).await?;
    succeed(cluster.conclavectl(0, "defrag")?).await.map(drop)
}

#[tokio::test]
async fn a_drain_fails_if_no_other_member_takes_over() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 2, &[]).await?;
    let leader = cluster.leader().await?;
    cluster.kill(1 - leader)?;

    fails(&cluster, leader, "cluster drain", "no other member leads").await?;
    succeed(cluster.conclavectl(leader, "cluster drain --undo")?).await.map(drop)
}

#[tokio::test]
async fn a_lease_that_was_never_reached_is_not_reported_as_expired() -> Result<()> {
    let unstarted = Cluster::plan(Kind::Conclave, 1, 1)?;
    fails(&unstarted, 0, "lease keep-alive 1", "deadline exceeded").await
}

#[tokio::test]
#[ignore = "long: waits for a certificate to expire"]
async fn a_followers_expired_certificate_forbids_a_stop() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let authority = CertificateAuthority::new(cluster.dir(), "authority", (-9, 9))?;
    cluster.secure(&authority, &authority.issue("members", &CertOptions::default())?);
    for member in &mut cluster.members {
        let own = authority.issue(&member.name, &CertOptions::default())?;
        member.flags.push(format!("--peer-cert-file={}", own.certificate.display()));
        member.flags.push(format!("--peer-key-file={}", own.key.display()));
    }
    cluster.start_members(&[0, 1, 2])?;
    let leader = cluster.leader().await?;
    let follower = &cluster.members[(leader + 1) % 3].name;
    let line = format!("cluster can-stop {:x}", cluster.id(leader, follower).await?);
    eventually("leave to stop", async || succeed(cluster.conclavectl(leader, &line)?).await).await?;

    authority.issue_until(follower, &CertOptions::default(), SystemTime::now() + Duration::from_secs(8))?;
    let reason = format!("certificate of {follower:?} has expired");
    eventually("a refusal", async || fails(&cluster, leader, &line, &reason).await).await
}

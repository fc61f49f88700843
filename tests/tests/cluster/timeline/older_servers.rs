//! Servers without a timeline: etcd, and the previous release during a rolling upgrade.

use anyhow::{Context, Result, ensure};
use conclave_tests::{cluster::Cluster, process::Kind, release::Release};
use conclave_wire::etcdserverpb as pb;
use tonic::{Request, metadata::BinaryMetadataValue};

use super::{hold_once, only_span, present, refuse, run};

async fn check_has_no_timeline(cluster: &Cluster, n: usize) -> Result<()> {
    let revision = cluster.root(n).await?.put("plain", "value").await?;
    for line in ["timeline lock", "get plain --at=1s", "diff 1s", "revert plain --to-time=1s --yes"] {
        refuse(cluster, n, line, "keeps no timeline").await?;
    }

    let history = run(cluster, n, "history plain").await?;
    assert_eq!(history.stdout, format!("revision {revision}  version 1  value\n"));
    ensure!(!history.stderr.contains("cannot read the times"), "{history:?}");
    Ok(())
}

#[tokio::test]
async fn etcd_has_a_history_without_times() -> Result<()> {
    check_has_no_timeline(&Cluster::bootstrap(Kind::Etcd, 1, &[]).await?, 0).await
}

fn keyed<T>(message: T, key: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin("conclave-idempotency-key-bin", BinaryMetadataValue::from_bytes(key.as_bytes()));
    request
}

/// Sends the same writes through every member, beginning with `first`. Only the first of each may take effect.
async fn check_deduplication(cluster: &Cluster, first: usize, round: &str) -> Result<()> {
    let mut outcomes = Vec::new();
    for n in (first..first + 3).map(|n| n % 3) {
        let mut client = cluster.client(n).await?;
        let grant = pb::LeaseGrantRequest { id: 0, ttl: 600 };
        let lease = client.lease.lease_grant(keyed(grant, &format!("{round}-grant"))).await?.into_inner().id;
        let key = format!("keyed/{lease:x}");
        let put = pb::PutRequest { key: key.clone().into(), lease, ..Default::default() };
        client.kv.put(keyed(put, &format!("{round}-put"))).await?;
        let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
        let deleted = client.kv.delete_range(keyed(delete, &format!("{round}-delete"))).await?.into_inner().deleted;
        client.lease.lease_revoke(keyed(pb::LeaseRevokeRequest { id: lease }, &format!("{round}-revoke"))).await?;
        outcomes.push((lease, deleted, cluster.wait_converged().await?));
    }
    ensure!(outcomes.iter().all(|outcome| *outcome == outcomes[0] && outcome.1 == 1), "{round}: {outcomes:?}");
    Ok(())
}

async fn upgrade(cluster: &mut Cluster, n: usize) -> Result<()> {
    cluster.stop(n).await?;
    cluster.members[n].program = None;
    cluster.resume(0..3).await
}

#[tokio::test]
async fn during_a_rolling_upgrade_an_older_members_entries_read_unknown() -> Result<()> {
    const NEW: usize = 0;
    const OLD: usize = 2;
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.use_previous_release()?;
    cluster.resume(0..3).await?;
    cluster.wait_for_feature_level(Release::LATEST.level()).await?;
    run(&cluster, OLD, "put k before").await?;
    let before = present().await;
    run(&cluster, OLD, "put k after").await?;

    upgrade(&mut cluster, NEW).await?;
    check_has_no_timeline(&cluster, OLD).await?;
    check_deduplication(&cluster, NEW, "new first").await?;
    check_deduplication(&cluster, OLD, "old first").await?;
    let tokens = [hold_once(&cluster, NEW, "through-new").await?, hold_once(&cluster, OLD, "through-old").await?];

    for upgraded in [None, Some(1), Some(OLD)] {
        if let Some(n) = upgraded {
            upgrade(&mut cluster, n).await?;
        }
        // A member that was upgraded later asks the others for its missing records.
        let member = upgraded.unwrap_or(NEW);
        let known = only_span(&cluster, member, "through-new").await.context(member)?;
        ensure!(known["token"] == tokens[0] && known["ending"]["cause"] == "released", "{known}");
        assert_eq!(known["client"]["pid"], std::process::id());
        let unknown = only_span(&cluster, member, "through-old").await.context(member)?;
        ensure!(unknown["token"] == tokens[1] && unknown["ending"]["cause"] == "unknown", "{unknown}");
        ensure!(unknown["client"].is_null(), "{unknown}");
    }

    refuse(&cluster, NEW, &format!("revert k --yes --to-time={before}"), "before the timeline").await?;
    cluster.wait_converged().await.map(drop)
}

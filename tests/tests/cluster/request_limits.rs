//! Whatever one member accepts, the others store, apply and replay, even if their own limits are lower.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::Cluster,
    process::{Kind, metric},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request};

fn nested(depth: usize) -> pb::TxnRequest {
    let request = match depth {
        0 => Request::RequestPut(pb::PutRequest { key: "deep".into(), ..Default::default() }),
        _ => Request::RequestTxn(nested(depth - 1)),
    };
    pb::TxnRequest { success: vec![pb::RequestOp { request: Some(request) }], ..Default::default() }
}

#[tokio::test]
async fn requests_at_one_members_limits_replay_on_all() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let flags = [
        "--max-request-bytes=1073741824 --max-txn-depth=1000",
        "--log-segment-bytes=16384",
        "--max-reply-bytes=1000000",
    ];
    for (member, flags) in cluster.members.iter_mut().zip(flags) {
        // The election timeout also sets the time that a proposal may take.
        member.flags = flags.split(' ').chain(["--election-timeout=4000"]).map(str::to_owned).collect();
    }
    cluster.start_members(&[0, 1, 2])?;
    cluster.wait_for_feature_level(2).await?;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    client.kv.txn(nested(48)).await?;
    let rejected = client.kv.txn(nested(49)).await.err().context("too deep for an entry")?;
    ensure!(rejected.message().contains("too many operations"), "{rejected}");
    client
        .kv
        .put(pb::PutRequest { key: "large".into(), value: vec![7; 41 << 20].into(), ..Default::default() })
        .await?;
    cluster.caught_up().await?;

    let mut client = Client::connect(&cluster.members[2].url()).await?;
    let delete = pb::DeleteRangeRequest { key: "large".into(), prev_kv: true, ..Default::default() };
    let error = client.kv.delete_range(delete).await.err().context("the response is too large")?;
    ensure!(error.code() == tonic::Code::ResourceExhausted && error.message().contains("was applied"), "{error}");

    (0..3).try_for_each(|member| cluster.kill(member))?;
    cluster.start_members(&[0, 1, 2])?;
    Client::connect(&cluster.members[1].url()).await?.kv.txn(nested(0)).await?;
    ensure!(cluster.wait_converged().await? == 5);
    Ok(())
}

#[tokio::test]
async fn a_lease_grant_retried_through_any_member_returns_the_first_lease() -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    cluster.wait_for_feature_level(2).await?;
    let mut ids = Vec::new();
    for (member, key) in [(0, "one"), (1, "one"), (2, "one"), (0, "two")] {
        let mut request = tonic::Request::new(pb::LeaseGrantRequest { id: 0, ttl: 60 });
        request.metadata_mut().insert("conclave-idempotency-key", key.parse()?);
        ids.push(
            Client::connect(&cluster.members[member].url()).await?.lease.lease_grant(request).await?.into_inner().id,
        );
    }
    ensure!(ids[..3] == [ids[0]; 3] && ids[3] != ids[0], "{ids:?}");
    Ok(())
}

#[tokio::test]
async fn the_first_keyed_request_of_a_new_cluster_uses_the_newest_level() -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 1, 1)?;
    let mut request = tonic::Request::new(nested(0));
    request.metadata_mut().insert("conclave-idempotency-key", "key".parse()?);
    Client::connect(&cluster.members[0].url()).await?.kv.txn(request).await?;
    ensure!(metric(cluster.members[0].client, "conclave_feature_level")? >= 2.0);
    Ok(())
}

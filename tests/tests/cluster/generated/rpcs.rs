//! Every RPC, sent to three real members with different limits.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_api::{Method, Shape};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually},
    process::Kind,
    raw_codec::RawCodec,
};
use conclave_wire::{DESCRIPTORS, conclave::admin::v1 as admin, etcdserverpb as pb};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use rand::seq::SliceRandom;
use tonic::{Request, client::Grpc, transport::Channel};

use super::messages::Generator;

const FLAGS: [&str; 3] = [
    "--max-txn-depth=1000 --max-txn-ops=100000 --max-txn-all-ops=1000000 --max-request-bytes=1073741824",
    "--max-txn-depth=1 --max-txn-ops=4 --max-request-bytes=4096 --log-segment-bytes=16384 --max-leases=2",
    "--max-reply-bytes=65536 --quota-backend-bytes=-1",
];
/// No name is a URL or `root`, so no member is added or dialled, and authentication stays off.
const NAMES: &[&str] = &["ann", "bob"];
/// Streams and locks may never answer. They are cancelled after this time, which is no failure.
const CANCEL_AFTER: Duration = Duration::from_millis(50);

fn request_type(pool: &DescriptorPool, method: Method) -> Option<MessageDescriptor> {
    Some(pool.get_service_by_name(method.service())?.methods().find(|one| one.name() == method.name())?.input())
}

/// Any response or error status is acceptable.
async fn call(channel: Channel, method: Method, messages: Vec<Bytes>, key: Option<&str>) -> Result<()> {
    let mut request = Request::new(tokio_stream::iter(messages));
    if let Some(key) = key {
        request.metadata_mut().insert("conclave-idempotency-key", key.parse()?);
    }
    let (mut grpc, path) = (Grpc::new(channel), format!("/{}/{}", method.service(), method.name()).parse()?);
    grpc.ready().await?;
    let response = async { grpc.streaming(request, path, RawCodec).await?.into_inner().message().await };
    if method.shape() != Shape::Unary || method.service().ends_with("Lock") || method == Method::Campaign {
        drop(tokio::time::timeout(CANCEL_AFTER, response).await);
        return Ok(());
    }
    in_time(method.name(), response).await.map(drop)
}

/// Reverts the requests that would make the cluster refuse most later ones.
async fn revert(mut client: Client, method: Method) -> Result<()> {
    match method {
        Method::AdminDrain => drop(client.admin.drain(admin::DrainRequest { undo: true }).await?),
        Method::Alarm => {
            for raised in client.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms {
                let (action, member_id) = (pb::alarm_request::AlarmAction::Deactivate.into(), raised.member_id);
                client.maintenance.alarm(pb::AlarmRequest { action, member_id, alarm: raised.alarm }).await?;
            }
        }
        Method::AdminSetStorageQuota => {
            client.admin.set_storage_quota(admin::SetStorageQuotaRequest::default()).await?;
        }
        Method::AdminSetQuota => {
            for quota in client.admin.quotas(admin::QuotasRequest::default()).await?.into_inner().quotas {
                client.admin.set_quota(admin::SetQuotaRequest { quota: Some(quota), remove: true }).await?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Compares all tables, not only the keys.
async fn assert_equal_states(cluster: &Cluster) -> Result<()> {
    eventually("equal states", async || {
        let mut hashes = Vec::new();
        for url in cluster.urls() {
            hashes.push(Client::connect(&url).await?.maintenance.hash(pb::HashRequest {}).await?.into_inner().hash);
        }
        ensure!(hashes == [hashes[0]; 3], "{hashes:?}");
        Ok(())
    })
    .await
}

async fn send_round(cluster: &mut Cluster, seed: u64) -> Result<()> {
    let (pool, mut generator) = (DescriptorPool::decode(DESCRIPTORS)?, Generator::new(seed, NAMES));
    let mut methods = [Method::ALL, &[Method::Txn; 30], &[Method::Put; 15], &[Method::LeaseGrant; 4]].concat();
    methods.shuffle(&mut generator.rng);
    for (number, method) in methods.into_iter().enumerate() {
        let descriptor = request_type(&pool, method).with_context(|| format!("no descriptor for {method:?}"))?;
        let count = if method.shape() == Shape::BidiStream { 5 } else { 1 };
        let messages: Vec<_> = (0..count).map(|_| generator.encoded(&descriptor)).collect();
        let key = generator.pick(&[None, Some(format!("{seed}/{}", number / 2))]);
        for _ in 0..generator.pick(&[1, 2]) {
            let url = generator.pick(&cluster.urls());
            let channel = Channel::from_shared(url.clone())?.connect().await?;
            call(channel, method, messages.clone(), key.as_deref()).await?;
            for server in cluster.members.iter_mut().filter_map(|member| member.server.as_mut()) {
                ensure!(server.ended()?.is_none(), "a member ended after request {number}, {method:?}");
            }
            revert(Client::connect(&url).await?, method).await?;
        }
    }
    assert_equal_states(cluster).await
}

async fn run_seeds(seeds: std::ops::Range<u64>) -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    for (member, flags) in cluster.members.iter_mut().zip(FLAGS) {
        member.flags = flags.split(' ').chain(["--bcrypt-cost=4"]).map(str::to_owned).collect();
    }
    cluster.start_members(&[0, 1, 2])?;
    cluster.wait_for_feature_level(2).await?;
    for seed in seeds {
        send_round(&mut cluster, seed).await.with_context(|| format!("seed {seed}\n{}", cluster.logs()))?;
    }
    let revision = cluster.wait_converged().await?;
    ensure!(revision > 50, "only {revision} requests changed keys");
    (0..3).try_for_each(|member| cluster.kill(member))?;
    cluster.start_members(&[0, 1, 2])?;
    Client::connect(&cluster.urls()[0])
        .await?
        .kv
        .put(pb::PutRequest { key: "last".into(), ..Default::default() })
        .await?;
    ensure!(cluster.wait_converged().await? > revision);
    assert_equal_states(&cluster).await
}

#[tokio::test]
async fn no_request_crashes_a_member_or_makes_members_differ() -> Result<()> {
    run_seeds(0..5).await
}

#[tokio::test]
#[ignore = "long: 40 rounds over all RPCs"]
async fn members_survive_and_agree_over_many_more_seeds() -> Result<()> {
    run_seeds(5..45).await
}

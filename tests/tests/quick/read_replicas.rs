//! Read replicas serve clients, never vote, and never hold up a commit.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually},
    consul_keys::KeyClient,
    etcdctl::Bare,
    process::{Kind, free_ports, wait_for_metric},
};
use conclave_wire::{
    conclave::admin::v1 as admin,
    etcdserverpb::{self as pb, watch_request::RequestUnion},
};

const VOTER: usize = 0;
const REPLICA: usize = 1;

/// One voter, so that no election can interrupt a test, and one replica.
async fn start() -> Result<Cluster> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    cluster.plan_read_replica(VOTER).await?;
    cluster.spawn(REPLICA)?;
    cluster.has_started(VOTER, REPLICA).await?;
    wait_until_ready(&cluster).await?;
    Ok(cluster)
}

async fn wait_until_ready(cluster: &Cluster) -> Result<()> {
    eventually("ready replica", async || {
        let (status, page) = cluster.http_get(REPLICA, "/readyz")?;
        ensure!(status == 200, "{page}");
        Ok(())
    })
    .await
}

/// Returns the revision of the write.
async fn put(client: &mut Client, bytes: usize) -> Result<i64> {
    let request = pb::PutRequest { key: "key".into(), value: vec![7; bytes].into(), ..Default::default() };
    Ok(in_time("put", client.kv.put(request)).await??.into_inner().header.context("no header")?.revision)
}

/// Returns the revision of the last write.
async fn get(client: &Client, serializable: bool) -> Result<i64> {
    let request = pb::RangeRequest { key: "key".into(), serializable, ..Default::default() };
    Ok(client.kv.clone().range(request).await?.into_inner().kvs.first().context("no key")?.mod_revision)
}

#[tokio::test]
async fn a_replica_serves_reads_watches_writes_and_leases() -> Result<()> {
    let mut cluster = start().await?;
    let (mut voter, mut replica) = (cluster.client(VOTER).await?, cluster.client(REPLICA).await?);
    let (requests, mut events) = replica.watch_stream();
    let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
    requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    ensure!(in_time("watch", events.message()).await??.context("the stream ended")?.created);
    let mut revision = 0;
    for n in 0..100 {
        revision = put(if n % 4 == 0 { &mut replica } else { &mut voter }, 8).await?;
        ensure!(get(&replica, false).await? == revision && get(&voter, false).await? == revision);
        let response = in_time("event", events.message()).await??.context("the stream ended")?;
        ensure!(response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision).eq([revision]));
    }
    replica.lease.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await?;
    ensure!(replica.keep_alive(1).await?.ttl == 600);

    cluster.kill(REPLICA)?;
    cluster.spawn(REPLICA)?;
    wait_until_ready(&cluster).await?;
    cluster.kill(VOTER)?;
    ensure!(get(&cluster.client(REPLICA).await?, true).await? == revision);
    let ctl = Bare::conclavectl(cluster.members[REPLICA].client)?;
    let read = ctl.run(&["get", "key", "--command-timeout=1s"], "")?;
    ensure!(!read.success, "a read needs the leader: {read:?}");
    Ok(())
}

#[tokio::test]
async fn a_frozen_replica_blocks_no_commit_and_then_reads_nothing_stale() -> Result<()> {
    let cluster = start().await?;
    let (mut voter, replica) = (cluster.client(VOTER).await?, cluster.client(REPLICA).await?);
    let mut revision = put(&mut voter, 8).await?;
    ensure!(get(&replica, false).await? == revision);
    let process = cluster.members[REPLICA].server.as_ref().context("the replica runs")?;
    process.pause(true)?;
    // More than the socket buffers and Raft's window of messages in flight hold.
    for _ in 0..100 {
        revision = put(&mut voter, 256 << 10).await?;
        ensure!(get(&voter, false).await? == revision);
    }
    process.pause(false)?;
    ensure!(eventually("read on the replica", async || get(&replica, false).await).await? == revision);
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn replicas_never_vote_and_have_their_own_limit() -> Result<()> {
    let mut cluster = start().await?;
    let (voter, replica) = (cluster.id(VOTER, "m1").await?, cluster.id(VOTER, "m2").await?);
    let hex = format!("{replica:x}");
    ensure!(cluster.rejected(VOTER, &["member", "promote", &hex])?.contains("cannot become a voter"));
    ensure!(cluster.rejected(VOTER, &["move-leader", &hex])?.contains("bad leader transferee"));
    let replaced =
        cluster.client(VOTER).await?.admin.replace(admin::ReplaceRequest { old_id: voter, new_id: replica }).await;
    ensure!(replaced.is_err_and(|status| status.message().contains("cannot become a voter")));
    let status = Bare::conclavectl(cluster.members[VOTER].client)?.run(&["status"], "")?;
    ensure!(status.out.contains("read replica") && !status.out.contains(&format!("promote {hex}")), "{status:?}");

    cluster.plan_added(VOTER, true).await.context("a replica does not count as a learner")?;
    let admin = conclave_client::Options::new([cluster.urls().remove(VOTER)]).connect().await?.admin();
    ensure!(admin.read_replicas().await? == [replica]);
    let add = async || anyhow::Ok(admin.add_read_replica(&[&format!("http://{}", free_ports()?.1)]).await?);
    for _ in 1..8 {
        add().await?;
    }
    ensure!(add().await.is_err_and(|error| error.to_string().contains("too many read replicas")));
    admin.remove_member(replica).await?;
    add().await?;
    Ok(())
}

#[tokio::test]
async fn the_staleness_limit_ends_blocked_consul_queries() -> Result<()> {
    let mut cluster = start().await?;
    cluster.kill(REPLICA)?;
    let consul = KeyClient::plan(&mut cluster, REPLICA)?;
    cluster.members[REPLICA].flags.push("--read-replica-max-staleness=5s".to_owned());
    cluster.spawn(REPLICA)?;
    wait_until_ready(&cluster).await?;

    let mut queries = Vec::new();
    for path in ["catalog/services", "session/list"] {
        let index = consul.call("GET", path, "")?.ok()?.index;
        queries.push(consul.send("GET", &format!("{path}?stale&index={index}"), "")?);
    }
    wait_for_metric(cluster.members[REPLICA].client, "conclave_consul_blocked_queries", 2.0).await?;

    cluster.kill(VOTER)?;
    for mut query in queries {
        assert_eq!(query.receive()?.status, 500);
    }
    Ok(())
}

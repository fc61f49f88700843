//! A member without a leader sends its clients away, and a read replica bounds the age of the data that it serves.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, WatchResponses, in_time},
    cluster::{Cluster, eventually},
    process::{Kind, metric},
};
use conclave_wire::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::sync::mpsc::Sender;
use tonic::metadata::MetadataMap;

const VOTER: usize = 0;
const UNBOUNDED: usize = 1;
const BOUNDED: usize = 2;
const FLAG: &str = "--read-replica-max-staleness";

pub(crate) async fn watch(client: Client, requires_leader: bool) -> Result<(Sender<pb::WatchRequest>, WatchResponses)> {
    let mut metadata = MetadataMap::new();
    metadata.insert("hasleader", requires_leader.to_string().parse()?);
    let (requests, mut responses) = client.watch_stream_with(metadata);
    let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
    requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    ensure!(in_time("watch", responses.message()).await??.context("the stream ended")?.created);
    Ok((requests, responses))
}

async fn read_locally(cluster: &Cluster, n: usize) -> Result<()> {
    let request = pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    cluster.client(n).await?.kv.range(request).await?;
    Ok(())
}

async fn assert_too_stale(cluster: &Cluster) -> Result<()> {
    let error = read_locally(cluster, BOUNDED).await.expect_err("the replica serves old data");
    ensure!(error.to_string().contains(FLAG), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_replica_without_a_leader_sends_its_clients_away() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    for (n, limit) in [(UNBOUNDED, "0s"), (BOUNDED, "3s")] {
        cluster.plan_read_replica(VOTER).await?;
        cluster.members[n].flags.push(format!("{FLAG}={limit}"));
        cluster.start_member(n).await?;
        cluster.has_started(VOTER, n).await?;
        // This write follows the entries that the replica proposes when it starts.
        cluster.ctl(n, &["put", "other", "v"])?;
    }
    // With an unapplied entry, the replica's error after its restart would not name the staleness limit.
    cluster.caught_up().await?;

    let needs_leader = watch(cluster.client(UNBOUNDED).await?, true).await?;
    let needs_recent_data = watch(cluster.client(BOUNDED).await?, false).await?;

    cluster.members[VOTER].server.as_ref().context("the voter is not running")?.pause(true)?;
    for ((_requests, mut responses), cause) in [(needs_leader, "no leader"), (needs_recent_data, FLAG)] {
        let status = in_time("the end of the watch", responses.message()).await?.expect_err("nothing was written");
        ensure!(status.code() == tonic::Code::Unavailable && status.message().contains(cause), "{status}");
    }
    ensure!(metric(cluster.members[UNBOUNDED].client, "etcd_server_has_leader")? == 0.0);
    read_locally(&cluster, UNBOUNDED).await?;
    assert_too_stale(&cluster).await?;

    cluster.stop(BOUNDED).await?;
    cluster.spawn(BOUNDED)?;
    eventually("a refusal after the restart", async || assert_too_stale(&cluster).await).await?;

    cluster.members[VOTER].server.as_ref().context("the voter is not running")?.pause(false)?;
    eventually("a read", async || read_locally(&cluster, BOUNDED).await).await?;
    eventually("a watch", async || watch(cluster.client(UNBOUNDED).await?, true).await).await.map(drop)
}

/// etcd's client ends a watch on `etcdserver: no leader`, but retries any other unavailable member.
#[tokio::test]
async fn a_starting_member_does_not_report_a_lost_leader() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    (0..3).try_for_each(|n| cluster.kill(n))?;
    let is_refused_with = async |cluster: &Cluster, text: &str| {
        let error = watch(cluster.client(0).await?, true).await.err().context("the watch was created")?;
        let status: tonic::Status = error.downcast()?;
        ensure!(status.code() == tonic::Code::Unavailable && status.message().contains(text), "{status}");
        Ok(())
    };

    cluster.spawn(0)?;
    eventually("a refusal at the start", async || is_refused_with(&cluster, "the member is starting").await).await?;

    cluster.spawn(1)?;
    eventually("a write", async || cluster.ctl(0, &["put", "key", "value"])).await?;
    cluster.kill(1)?;
    eventually("a refusal afterwards", async || is_refused_with(&cluster, "etcdserver: no leader").await).await
}

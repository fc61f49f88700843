//! Signs of life keep leases, sessions and checks alive while the leader applies nothing, and share their rounds.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_client::{Options, SessionOptions, State};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually},
    consul::Ports,
    delay::delay,
    process::{Kind, Tracer, free_ports},
    zookeeper::{Session, request},
};
use conclave_wire::etcdserverpb as pb;
use conclave_zookeeper::codec::{Opcode, PING_XID};
use futures::stream;

const TTL: Duration = Duration::from_secs(4);
const RENEWED: i64 = 1;
const REVOKED: i64 = 2;

async fn renew(client: &mut Client, ids: Vec<i64>) -> Result<tonic::Streaming<pb::LeaseKeepAliveResponse>> {
    let requests = ids.into_iter().map(|id| pb::LeaseKeepAliveRequest { id });
    Ok(client.lease.lease_keep_alive(stream::iter(requests)).await?.into_inner())
}

#[tokio::test]
async fn nothing_that_is_renewed_ends_while_apply_is_stalled() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 2, 1)?;
    let mut front_ends = Vec::new();
    for member in &mut cluster.members {
        let (zookeeper, _) = free_ports()?;
        let consul = Ports::free()?;
        member.flags.extend(consul.flags());
        member.flags.push(format!("--listen-zookeeper-urls=zk://{zookeeper}"));
        front_ends.push((zookeeper, consul));
    }
    cluster.start_members(&[0, 1])?;
    let leader = cluster.leader().await?;
    let (zookeeper, consul) = front_ends[leader];
    consul.wait_until_writable()?;

    let mut client = cluster.client(leader).await?;
    let mut session = Session::connect(zookeeper, (0, &[0; 16]), 6_000, 0).await?;
    consul.put("agent/service/register", r#"{"Name":"web","Check":{"TTL":"4s","Status":"passing"}}"#)?;
    for (id, ttl) in [(RENEWED, TTL.as_secs().cast_signed()), (REVOKED, 600)] {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
    }

    // The apply thread stalls when it next wakes up.
    let server = cluster.members[leader].server.as_ref().context("the leader is not running")?;
    let stall = Tracer::stall_apply(server)?;
    let stalled = Instant::now();
    cluster.client(1 - leader).await?.lease.lease_revoke(pb::LeaseRevokeRequest { id: REVOKED }).await?;

    // More than half of the TTL, so that the leader checkpoints the leases between renewals.
    let mut renewals = tokio::time::interval(TTL * 11 / 20);
    while stalled.elapsed() < 2 * TTL {
        renewals.tick().await;
        consul.put("agent/check/pass/service:web", "")?;
        session.succeed(&request::empty(Opcode::Ping)).await?;
        let first = in_time("renewal", renew(&mut client, vec![REVOKED, RENEWED]).await?.message()).await??;
        ensure!(first.is_some_and(|first| first.id == RENEWED && first.ttl > 0), "{first:?}");
    }

    let create = request::create("/node", b"", request::EPHEMERAL);
    session.send(&[create, request::read(Opcode::Exists, "/node", false)]).await?;
    renewals.tick().await;
    assert_eq!(session.call(&request::empty(Opcode::Ping)).await?.xid, PING_XID);

    consul.put("agent/check/pass/service:web", "")?;
    ensure!(client.keep_alive(RENEWED).await?.ttl > 0);
    drop(stall);
    for _ in 0..2 {
        assert_eq!(session.receive().await?.context("the connection closed")?.code, 0);
    }
    assert_eq!(client.keep_alive(REVOKED).await?.ttl, 0);
    assert_eq!(consul.get("health/checks/web?consistent")?[0]["Status"], "passing");
    Ok(())
}

#[tokio::test]
async fn one_stream_has_thousands_of_renewals_in_flight() -> Result<()> {
    const COUNT: i64 = 2_000;
    let mut cluster = Cluster::unproxied(Kind::Conclave, 2, Vec::new())?;
    let mut client = cluster.client(0).await?;
    cluster.kill(1)?;

    // No renewal can be answered, and the member still reads them all.
    let _renewing = tokio::spawn(async move { renew(&mut client, (1..=COUNT).collect()).await });
    eventually("all requests", async || {
        let (_, metrics) = conclave_tests::http1::get(cluster.members[0].client, "/metrics")?;
        let name = r#"grpc_server_msg_received_total{grpc_method="LeaseKeepAlive""#;
        let received = metrics.lines().find(|line| line.starts_with(name)).context("no such metric")?;
        ensure!(received.ends_with(&format!(" {COUNT}")), "{received}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn routine_renewals_of_many_clients_share_their_rounds() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 2, Vec::new())?;
    let leader = cluster.leader().await?;
    let bytes_to_follower = || -> Result<f64> {
        let (_, metrics) = conclave_tests::http1::get(cluster.members[leader].client, "/metrics")?;
        let lines = metrics.lines().filter(|line| line.starts_with("etcd_network_peer_sent_bytes_total"));
        lines.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?)).sum()
    };
    let mut clients = Vec::new();
    for id in 1..=100 {
        let mut client = cluster.client(leader).await?;
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 60 }).await?;
        clients.push((id, client));
    }

    // The first renewal on a stream never waits, so each has its own round.
    let before = bytes_to_follower()?;
    let mut streams = Vec::new();
    for (id, client) in &mut clients {
        let request = pb::LeaseKeepAliveRequest { id: *id };
        let (requests, mut queued) = tokio::sync::mpsc::unbounded_channel();
        requests.send(request)?;
        let call = client.lease.lease_keep_alive(stream::poll_fn(move |cx| queued.poll_recv(cx)));
        let mut responses = call.await?.into_inner();
        in_time("renewal", responses.message()).await??;
        streams.push((request, requests, responses));
    }
    let alone = bytes_to_follower()? - before;

    delay(Duration::from_secs(10), "a routine renewal comes after a sixth of the TTL or more").await;
    let before = bytes_to_follower()?;
    let mut arrivals = tokio::time::interval(Duration::from_millis(5));
    for (request, requests, _) in &streams {
        arrivals.tick().await;
        requests.send(*request)?;
    }
    for (_, _, responses) in &mut streams {
        ensure!(in_time("renewal", responses.message()).await??.is_some_and(|renewed| renewed.ttl > 0));
    }
    let together = bytes_to_follower()? - before;
    ensure!(together < alone / 2.0, "{together} bytes together, and {alone} alone");
    Ok(())
}

#[tokio::test]
async fn resting_sessions_stay_alive_on_a_read_replica_of_a_full_cluster() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let replica = cluster.plan_read_replica(0).await?;
    cluster.resume([replica]).await?;
    let client = Options::new([cluster.members[replica].url()]).connect().await?;
    let options = SessionOptions::default();
    let mut sessions = Vec::new();
    for _ in 0..5 {
        sessions.push(conclave_client::Session::begin(&client, options).await?);
    }

    let mut voter = cluster.client(0).await?;
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id: cluster.status(0).await?.leader,
        alarm: pb::AlarmType::Nospace.into(),
    };
    voter.maintenance.alarm(alarm).await?;
    delay(options.ttl * 3 / 2, "only renewals keep the sessions alive for this long").await;

    ensure!(cluster.ctl(0, &["put", "k", "v"]).is_err(), "the cluster accepts writes");
    assert_eq!(voter.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases.len(), sessions.len());
    ensure!(sessions.iter().all(|session| session.state() == State::Alive));
    Ok(())
}

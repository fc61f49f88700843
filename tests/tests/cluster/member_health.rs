//! A member that cannot serve sends its clients away, and `status` and `can-stop` know of it.

use std::{
    cell::Cell,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_client::{Options, Session, SessionOptions};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, MemberAddresses, eventually},
    delay::delay,
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Tracer},
};
use conclave_wire::{
    conclave::admin::v1::{CanStopRequest, DrainRequest, Verdict},
    etcdserverpb as pb,
    grpc::health::v1::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient},
    v3lockpb::LockRequest,
};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinHandle,
};
use tonic::{Code, Status, transport::Channel};

use crate::lost_leader::watch;

fn hang_disk(cluster: &Cluster, n: usize) -> Result<Tracer> {
    Tracer::attach(cluster.server(n)?, "log", "fdatasync", "delay_enter=600s")
}

async fn put(mut client: Client) -> Result<()> {
    client.kv.put(pb::PutRequest { key: "other".into(), ..Default::default() }).await?;
    Ok(())
}

async fn has_health(cluster: &Cluster, n: usize, expected: ServingStatus) -> Result<()> {
    let channel = Channel::from_shared(cluster.members[n].url())?.connect().await?;
    let status = HealthClient::new(channel).check(HealthCheckRequest::default()).await?.into_inner().status();
    ensure!(status == expected, "{status:?}");
    Ok(())
}

/// Probes a member as the client libraries do before they choose it.
async fn passes_probe(cluster: &Cluster, n: usize) -> Result<bool> {
    let channel = Channel::from_shared(cluster.members[n].url())?.connect().await?;
    let mut request = tonic::Request::new(HealthCheckRequest::default());
    request.metadata_mut().insert("hasleader", "true".parse()?);
    let response = HealthClient::new(channel).check(request).await;
    Ok(response.is_ok_and(|response| response.get_ref().status() == ServingStatus::Serving))
}

async fn can_stop(cluster: &Cluster, leader: usize, n: usize) -> Result<Verdict> {
    let id = cluster.status(n).await?.header.context("no header")?.member_id;
    Ok(cluster.client(leader).await?.admin.can_stop(CanStopRequest { id }).await?.into_inner())
}

async fn wait_for_finding(cluster: &Cluster, n: usize, text: &str) -> Result<()> {
    eventually(text, async || {
        let output = cluster.conclavectl(n, "status --insecure-skip-tls-verify")?.output()?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(text), "{output:?}");
        Ok(())
    })
    .await
}

/// Starts a Lock call that waits behind a holder.
async fn blocked_lock(mut client: Client) -> Result<JoinHandle<Option<Status>>> {
    for id in [1, 2] {
        client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await?;
    }
    client.lock.lock(LockRequest { name: "name".into(), lease: 1 }).await?;

    let mut request = tonic::Request::new(LockRequest { name: "name".into(), lease: 2 });
    request.metadata_mut().insert("hasleader", "true".parse()?);
    let mut waiter = client.lock.clone();
    let waiting = tokio::spawn(async move { waiter.lock(request).await.err() });
    eventually("the waiter's key", async || {
        let key = pb::RangeRequest { key: "name/2".into(), ..Default::default() };
        ensure!(client.kv.clone().range(key).await?.into_inner().count == 1);
        Ok(())
    })
    .await?;
    Ok(waiting)
}

/// Calls `Status` with the headers of etcd's Go client. The task ends when the member closes the connection.
async fn connect_as_etcd_go_client(cluster: &Cluster, n: usize) -> Result<JoinHandle<Result<()>>> {
    let socket = TokioIo::new(TcpStream::connect(cluster.members[n].client).await?);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await?;
    let connection = tokio::spawn(connection);

    let request = http::Request::post(format!("{}/etcdserverpb.Maintenance/Status", cluster.members[n].url()))
        .header("content-type", "application/grpc")
        .header("user-agent", "grpc-go/1.83.2")
        .header("client-api-version", "3.7")
        .body(Full::new(Bytes::from_static(&[0; 5])))?;
    let response = sender.send_request(request).await?.into_body().collect().await?;
    ensure!(response.trailers().context("Status failed")?["grpc-status"] == "0");

    Ok(tokio::spawn(async move {
        // Without a sender, the client would close the connection.
        let _sender = sender;
        Ok(connection.await??)
    }))
}

#[tokio::test]
async fn a_cut_off_member_makes_etcds_client_dial_again() -> Result<()> {
    for flag in ["--http2=own", "--http2=hyper"] {
        let mut cluster = Cluster::bootstrap(Kind::Conclave, 2, &[flag]).await?;
        let earlier = connect_as_etcd_go_client(&cluster, 0).await?;
        cluster.kill(1)?;
        in_time("end of the earlier connection", earlier).await???;

        let later = connect_as_etcd_go_client(&cluster, 0).await?;
        in_time("end of the later connection", later).await???;
    }
    Ok(())
}

/// Returns what the member reports to a gateway.
async fn availability(cluster: &Cluster, n: usize) -> Result<u8> {
    let mut stream = TcpStream::connect(cluster.members[n].client).await?;
    stream.write_all(b"GET /conclave/availability HTTP/1.0\r\n\r\n").await?;
    Ok(in_time("a report", stream.read_u8()).await??)
}

#[tokio::test]
async fn a_member_that_cannot_dial_the_leader_attracts_no_clients() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    cluster.caught_up().await?;
    let follower = (cluster.leader().await? + 1) % 3;
    let others = [(follower + 1) % 3, (follower + 2) % 3];

    // The others keep their open connections to each other, but accept no new one.
    cluster.stop(follower).await?;
    let unused = MemberAddresses::free()?;
    others.iter().for_each(|&n| cluster.members[n].proxy.set_target(unused.peer));
    cluster.spawn(follower)?;
    let has_passed_probe = Cell::new(false);
    eventually("a member that knows the leader and sends clients away", async || {
        has_passed_probe.set(passes_probe(&cluster, follower).await? || has_passed_probe.get());
        ensure!(cluster.status(follower).await?.leader != 0);
        ensure!(availability(&cluster, follower).await? == b'-');
        Ok(())
    })
    .await?;
    delay(Duration::from_secs(1), "the member must not change its mind after replaying its log").await;
    ensure!(!has_passed_probe.get() && !passes_probe(&cluster, follower).await?, "the member attracted clients");
    ensure!(availability(&cluster, follower).await? != b'+');

    others.iter().for_each(|&n| cluster.members[n].proxy.set_target(cluster.members[n].peer));
    eventually("a serving member", async || {
        ensure!(availability(&cluster, follower).await? == b'+' && passes_probe(&cluster, follower).await?);
        Ok(())
    })
    .await?;
    put(cluster.client(follower).await?).await
}

async fn hung_disk_is_noticed(places_after_leader: usize) -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let hung = (cluster.leader().await? + places_after_leader) % 3;
    let other = (hung + 1) % 3;
    let (_requests, mut events) = watch(cluster.client(hung).await?, true).await?;
    let waiter = blocked_lock(cluster.client(hung).await?).await?;
    let grace = Duration::from_secs(60);
    let client = Options::new([cluster.members[hung].url()]).connect().await?;
    let session = Session::begin(&client, SessionOptions { ttl: grace * 10, grace, delay: Duration::ZERO }).await?;

    // One missed write is enough.
    let tracer = hang_disk(&cluster, hung)?;
    put(cluster.client(other).await?).await?;
    for error in
        [in_time("end of the watch", events.message()).await?.err(), in_time("end of the wait", waiter).await??]
    {
        let status = error.context("the call succeeded")?;
        ensure!(status.code() == Code::Unavailable && status.message().contains("disk has stalled"), "{status}");
    }
    has_health(&cluster, hung, ServingStatus::NotServing).await?;
    for (path, code) in [("/readyz", 503), ("/health", 503), ("/livez", 200)] {
        ensure!(cluster.http_get(hung, path)?.0 == code, "{path}");
    }

    wait_for_finding(&cluster, other, "disk has stalled").await?;
    wait_for_finding(&cluster, other, "entries behind").await?;
    eventually("leave to stop only the hung member", async || {
        let leader = cluster.leader().await?;
        ensure!(can_stop(&cluster, leader, hung).await?.allowed && !can_stop(&cluster, leader, other).await?.allowed);
        Ok(())
    })
    .await?;

    // etcd's client repeats a refused write on its next endpoint, and the write is applied once.
    let endpoints = format!("--endpoints={},{}", cluster.members[hung].url(), cluster.members[other].url());
    for _ in 0..8 {
        cluster.ctl(hung, &[&endpoints, "--command-timeout=30s", "put", "repeated", "value"])?;
    }
    let repeated = pb::RangeRequest { key: "repeated".into(), ..Default::default() };
    ensure!(cluster.client(other).await?.kv.range(repeated).await?.into_inner().kvs[0].version == 8);

    let query = pb::LeaseTimeToLiveRequest { id: session.id(), keys: false };
    let remaining = cluster.client(other).await?.lease.lease_time_to_live(query).await?.into_inner().ttl;
    ensure!(remaining > 2 * grace.as_secs().cast_signed(), "shedding a session started its grace period");

    drop(tracer);
    eventually("a write", async || put(cluster.client(hung).await?).await).await
}

#[tokio::test]
async fn a_leader_with_a_hung_disk_sheds_its_clients() -> Result<()> {
    hung_disk_is_noticed(0).await
}

#[tokio::test]
async fn a_follower_with_a_hung_disk_sheds_its_clients() -> Result<()> {
    hung_disk_is_noticed(1).await
}

#[tokio::test]
async fn a_stall_of_all_disks_sends_no_client_away() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    cluster.wait_for_feature_level(conclave_state::state::LEVEL).await?;
    cluster.caught_up().await?;
    let _tracers = (0..3).map(|n| hang_disk(&cluster, n)).collect::<Result<Vec<_>>>()?;
    let write = tokio::spawn(put(cluster.client(0).await?));

    delay(Duration::from_secs(4), "one stalled disk is noticed in this time").await;
    for n in 0..3 {
        has_health(&cluster, n, ServingStatus::Serving).await?;
    }
    write.abort();
    Ok(())
}

#[tokio::test]
async fn a_cut_off_member_sheds_its_clients() -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let leader = cluster.leader().await?;
    let alone = (leader + 1) % 3;
    let waiter = blocked_lock(cluster.client(alone).await?).await?;

    cluster.members[alone].proxy.faults.black_hole.store(true, SeqCst);
    let status = in_time("end of the wait", waiter).await??.context("the lock was granted")?;
    ensure!(status.code() == Code::Unavailable && status.message().contains("cut off"), "{status}");
    has_health(&cluster, alone, ServingStatus::NotServing).await?;
    wait_for_finding(&cluster, leader, &format!("{} is cut off", cluster.members[alone].name)).await?;

    cluster.members[alone].proxy.faults.heal();
    eventually("recovery", async || has_health(&cluster, alone, ServingStatus::Serving).await).await?;
    cluster.client(alone).await?.admin.drain(DrainRequest { undo: false }).await?;
    wait_for_finding(&cluster, leader, "is drained").await
}

#[tokio::test]
async fn expired_peer_certificates_are_reported_and_forbid_a_stop() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let authority = CertificateAuthority::new(cluster.dir(), "authority", (-9, 9))?;
    cluster.secure(&authority, &authority.issue("members", &CertOptions::default())?);
    cluster.start_members(&[0, 1, 2])?;
    eventually("leave to stop", async || {
        ensure!(can_stop(&cluster, cluster.leader().await?, 0).await?.allowed);
        Ok(())
    })
    .await?;

    // A member does not load a certificate that has already expired.
    authority.issue_until("members", &CertOptions::default(), SystemTime::now() + Duration::from_secs(8))?;
    wait_for_finding(&cluster, 0, "peer port has expired").await?;
    eventually("a refusal", async || {
        let verdict = can_stop(&cluster, cluster.leader().await?, 0).await?;
        ensure!(!verdict.allowed && verdict.reason.contains("certificate has expired"), "{verdict:?}");
        Ok(())
    })
    .await
}

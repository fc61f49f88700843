//! A write that waits for a leader ends with its call, in every protocol.

use std::{net::TcpStream, time::Duration};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    http1::Connection,
    process::{Kind, free_ports, wait_for_metric},
    zookeeper::{Session, request},
};
use conclave_wire::{etcdserverpb as pb, v3lockpb::LockRequest};
use conclave_zookeeper::codec::Opcode;
use tokio::task::JoinSet;

const NO_NODE: i32 = -101;

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

#[tokio::test]
async fn no_front_end_submits_a_write_after_its_client_has_gone() -> Result<()> {
    let (zookeeper, _) = free_ports()?;
    let mut cluster = Cluster::plan(Kind::Conclave, 2, 1)?;
    cluster.members[0].flags.push(format!("--listen-zookeeper-urls=zk://{zookeeper}"));
    cluster.start_members(&[0, 1])?;
    let address = cluster.members[0].client;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await?;
    let mut session = Session::open(zookeeper).await?;

    cluster.kill(1)?;
    wait_for_metric(address, "etcd_server_has_leader", 0.0).await?;
    let Client { mut kv, mut lock, .. } = client.clone();
    let mut calls = JoinSet::new();
    calls.spawn(async move { kv.put(put("cancelled")).await.map(drop) });
    calls.spawn(async move { lock.lock(LockRequest { name: "lock".into(), lease: 1 }).await.map(drop) });
    let mut json = Connection::new(TcpStream::connect(address)?);
    json.send("POST", "/v3/kv/put", &[], r#"{"key":"anNvbg=="}"#)?;
    wait_for_metric(address, "etcd_server_proposals_pending", 3.0).await?;

    session.send(&[request::create("/node", b"", request::PERSISTENT)]).await?;
    drop((calls, json, session));
    let mut expiring = tonic::Request::new(put("expired"));
    expiring.set_timeout(Duration::from_millis(200));
    ensure!(client.kv.put(expiring).await.is_err());

    cluster.spawn(1)?;
    wait_for_metric(address, "etcd_server_proposals_pending", 0.0).await?;
    let mut session = eventually("a session", async || Session::open(zookeeper).await).await?;
    assert_eq!(session.call(&request::read(Opcode::Exists, "/node", false)).await?.code, NO_NODE);
    assert_eq!(cluster.wait_converged().await?, 1, "no key was ever written");
    Ok(())
}

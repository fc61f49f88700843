//! A drained member sends away the clients that can move, and fails no call of those that cannot.

use anyhow::{Result, ensure};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::{Kind, Options, Server},
};
use conclave_wire::{conclave::admin::v1::DrainRequest, etcdserverpb as pb, v3lockpb::LockRequest};

use crate::proxies;

#[test]
fn etcd_clients_are_served_and_root_can_log_in_to_undo() -> Result<()> {
    let flags = vec!["--bcrypt-cost=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let ctl = Bare::conclavectl(server.client)?;
    ensure!(ctl.run(&["user", "add", "root:pw"], "")?.success && ctl.run(&["auth", "enable"], "")?.success);
    let proxy = proxies::start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    ensure!(ctl.run(&["--user=root:pw", "cluster", "drain"], "")?.success);

    for address in [server.client, proxy.address] {
        for command in ["put key value", "get key", "lock name true"] {
            let line = format!("--user=root:pw {command}");
            Bare::new(address).succeed(line.split(' '), "")?;
        }
    }

    ctl.succeed(["--user=root:pw", "cluster", "drain", "--undo"], "")?;
    Ok(())
}

#[tokio::test]
async fn a_waiter_of_etcds_lock_service_keeps_waiting() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut client = Client::connect(&server.url()).await?;
    for id in [1, 2] {
        client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 600, id }).await?;
    }
    client.lock.lock(LockRequest { name: "name".into(), lease: 1 }).await?;
    let mut waiter = client.lock.clone();
    let waiting = tokio::spawn(async move { waiter.lock(LockRequest { name: "name".into(), lease: 2 }).await });
    eventually("the waiter's key", async || {
        let key = pb::RangeRequest { key: "name/2".into(), ..Default::default() };
        ensure!(client.kv.clone().range(key).await?.into_inner().count == 1);
        Ok(())
    })
    .await?;

    client.admin.drain(DrainRequest { undo: false }).await?;
    Client::connect(&server.url()).await?.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await?;

    assert_eq!(in_time("the lock", waiting).await???.into_inner().key, "name/2");
    Ok(())
}

#[tokio::test]
async fn a_write_of_the_rust_client_moves_to_another_member() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let writer = conclave_client::Options::new(cluster.urls()).connect().await?;
    let serving_member = async || -> Result<u64> {
        writer.put("key", "").await?;
        let read = writer.range(pb::RangeRequest { key: "key".into(), ..Default::default() }).await?;
        Ok(read.header.unwrap_or_default().member_id)
    };

    for index in 0..3 {
        let drained = cluster.client(index).await?.admin.drain(DrainRequest { undo: false }).await?.into_inner();
        assert_ne!(serving_member().await?, drained.header.unwrap_or_default().member_id);
        cluster.client(index).await?.admin.drain(DrainRequest { undo: true }).await?;
    }
    Ok(())
}

//! Both proxies move their clients off a member that fails without closing its connections.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use super::*;

#[derive(Clone, Copy)]
enum Fault {
    Frozen,
    CutOffFromPeers,
}

async fn assert_clients_leave(fault: Fault) -> Result<()> {
    let cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let leader = cluster.leader().await?;
    let victim = (leader + 1) % 3;
    let mut gateway = start(Kind::Conclave, "gateway", &cluster.urls().join(","), &[])?;
    let mut proxy = start(Kind::Conclave, "grpc-proxy", &cluster.urls().join(","), &[])?;
    let victim_id = cluster.status(victim).await?.header.context("no header")?.member_id;
    let (_relayed_client, mut relayed) = watch_on_member(&gateway, victim_id).await?;
    let (_proxied_client, mut proxied) = watch_on_member(&proxy, victim_id).await?;

    match fault {
        Fault::Frozen => cluster.server(victim)?.pause(true)?,
        Fault::CutOffFromPeers => cluster.members[victim].proxy.faults.black_hole.store(true, Relaxed),
    }
    ensure!(in_time("end of the relayed watch", relayed.1.message()).await?.is_err());
    put(&cluster.client(leader).await?, "k/last", 1).await?;
    ensure!(!event_revisions(&mut proxied).await?.is_empty());

    for between in [&mut gateway, &mut proxy] {
        for _ in 0..6 {
            let mut client = Client::connect(&format!("http://{}", between.address)).await?;
            let status = in_time("status", client.maintenance.status(pb::StatusRequest {})).await??.into_inner();
            ensure!(status.header.context("no header")?.member_id != victim_id);
        }
        ensure!(between.process.stop()?.success());
    }
    Ok(())
}

/// Opens watches until one is served by the given member.
async fn watch_on_member(between: &ProxyProcess, member_id: u64) -> Result<(Client, Watcher)> {
    let attempts = std::cell::Cell::new(0);
    eventually("a watch on the member", async || {
        let client = Client::connect(&format!("http://{}", between.address)).await?;
        let (requests, mut responses) = client.watch_stream();
        // Each range differs, so that the proxy does not merge it with an earlier attempt's.
        let range_end = format!("k0{}", attempts.replace(attempts.get() + 1)).into();
        let create = pb::WatchCreateRequest { key: "k/".into(), range_end, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        requests.send(pb::WatchRequest { request_union }).await?;

        let created = in_time("response", responses.message()).await??.context("the stream ended")?;
        ensure!(created.header.context("no header")?.member_id == member_id);
        Ok((client, (requests, responses)))
    })
    .await
}

#[tokio::test]
async fn clients_leave_a_frozen_member() -> Result<()> {
    assert_clients_leave(Fault::Frozen).await
}

#[tokio::test]
async fn clients_leave_a_member_that_is_cut_off() -> Result<()> {
    assert_clients_leave(Fault::CutOffFromPeers).await
}

#[test]
fn every_client_port_reports_without_a_certificate() -> Result<()> {
    let certs = TestCerts::new()?;
    let (consul, zookeeper) = free_ports()?;
    let mut flags = certs.flags("", &certs.good, true);
    flags.push(format!("--listen-consul-urls=https://{consul}"));
    flags.push(format!("--listen-zookeeper-urls=zks://{zookeeper}"));
    let member = secure(Kind::Conclave, flags)?;

    for address in [member.client, consul, zookeeper] {
        // Like a proxy, ask again if the request came too late.
        conclave_tests::drop_in::retry_until_ok(|| {
            let mut stream = TcpStream::connect(address)?;
            stream.write_all(b"GET /conclave/availability HTTP/1.0\r\n\r\n")?;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            let mut reports = [0; 2];
            stream.read_exact(&mut reports)?;
            ensure!(&reports == b"++", "{address}: {reports:?}");
            Ok(())
        })?;
    }
    Ok(())
}

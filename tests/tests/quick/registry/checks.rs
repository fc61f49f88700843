//! Health checks, including across leader changes.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_client::{
    Code, Keys, Record,
    registry::{
        Health::{Critical, Maintenance, Passing, Warning},
        InstanceCheck, ServiceInstance,
    },
};
use conclave_tests::{
    cluster::eventually,
    process::{Kind, metric, wait_for_metric},
    secured::{TestCerts, secure},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::{ALLOW_PROBES, HOUR_MS, assert_rejected, frequent, health, passing_ttl, start, wait_for_health, web};

/// Starts an HTTP server that responds with the returned status.
async fn backend() -> Result<(SocketAddr, Arc<AtomicU16>)> {
    let (listener, status) = (TcpListener::bind("127.0.0.1:0").await?, Arc::new(AtomicU16::new(200)));
    let started = (listener.local_addr()?, Arc::clone(&status));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(stream).lines();
            while lines.next_line().await.is_ok_and(|line| line.is_some_and(|line| !line.is_empty())) {}
            let response = format!("HTTP/1.1 {} secret\r\n\r\nsecret", status.load(Relaxed));
            let _ = lines.into_inner().write_all(response.as_bytes()).await;
        }
    });
    Ok(started)
}

#[tokio::test]
async fn the_endpoint_record_follows_an_http_check() -> Result<()> {
    let ((_cluster, client), (address, status)) = (start(1, &[ALLOW_PROBES]).await?, backend().await?);
    let checks = [
        InstanceCheck { http: format!("http://{address}"), ..frequent() },
        InstanceCheck { tcp: address.to_string(), ..frequent() },
    ];
    client
        .registry()
        .register(ServiceInstance { weight: Some(5), warning_weight: Some(2), ..web("a", checks) })
        .await?;
    for (code, expected, weight, output) in [
        (200, Passing, Some(5), ""),
        (302, Critical, None, "HTTP status 302"),
        (429, Warning, Some(2), "HTTP status 429"),
        (204, Passing, Some(5), ""),
    ] {
        status.store(code, Relaxed);
        wait_for_health(&client, &[expected]).await?;
        let record = client.get("web/a").await?.map(|kv| Record::decode(&kv.value)).transpose()?;
        assert_eq!(record.map(|record| record.weight), weight);
        assert_eq!(client.registry().instances("web").await?[0].checks[0].output, output);
    }
    Ok(())
}

#[tokio::test]
async fn tls_checks_verify_the_certificate_unless_told_not_to() -> Result<()> {
    let ((_cluster, client), certs) = (start(1, &[ALLOW_PROBES]).await?, TestCerts::new()?);
    let target = secure(Kind::Conclave, certs.flags("", &certs.good, false))?;
    let https = InstanceCheck { http: format!("https://{}/version", target.client), ..frequent() };
    let grpc = InstanceCheck { grpc: target.client.to_string(), grpc_tls: true, ..frequent() };
    let trusting = [https.clone(), grpc].map(|check| InstanceCheck { tls_skip_verify: true, ..check });
    client.registry().register(web("a", trusting)).await?;
    client.registry().register(web("b", [InstanceCheck { status: Passing.into(), ..https }])).await?;
    wait_for_health(&client, &[Passing, Critical]).await
}

#[tokio::test]
async fn ttl_checks_expire_recover_and_leave_nothing_behind() -> Result<()> {
    let (cluster, client) = start(1, &[]).await?;
    let instance = client.registry().register(web("a", [passing_ttl(1_000)])).await?;
    wait_for_health(&client, &[Critical]).await?;
    instance.add_check(InstanceCheck { ttl_ms: HOUR_MS, ..Default::default() }).await?;
    instance.set_check("", Passing, "").await?;
    assert_eq!(health(&client).await?, [Passing]);

    let revision = async || anyhow::Ok(client.list(&Keys::prefix("web/")).await?.revision);
    let before = revision().await?;
    instance.set_check("ttl", Passing, "").await?;
    client.registry().register(web("a", [passing_ttl(HOUR_MS)])).await?;
    assert_eq!(revision().await?, before, "a heartbeat or an equal registration writes nothing");

    instance.set_maintenance(Some("upgrade")).await?;
    assert_eq!((health(&client).await?, client.get("web/a").await?), (vec![Maintenance], None));
    instance.set_maintenance(None).await?;
    instance
        .add_check(InstanceCheck { id: "short".into(), deregister_after_ms: Some(100), ..passing_ttl(1_000) })
        .await?;
    wait_for_health(&client, &[]).await?;
    assert_rejected(instance.set_check("ttl", Passing, "").await, Code::NotFound, "web/a is not registered");
    assert_eq!(client.list(&Keys::between("a", "z")).await?.kvs, []);
    wait_for_metric(cluster.members[0].client, "conclave_leases", 0.0).await
}

#[tokio::test]
async fn a_heartbeat_keeps_the_lease_of_a_ttl_below_one_second() -> Result<()> {
    let (_cluster, client) = start(1, &[]).await?;
    let instance = client.registry().register(web("a", [passing_ttl(500)])).await?;
    let heartbeats = Keys::prefix("conclave/heartbeats/");
    // On a busy machine, the lease can expire between two heartbeats.
    eventually("heartbeat that keeps its lease", async || {
        let before = client.list(&heartbeats).await?.kvs;
        instance.set_check("", Passing, "").await?;
        let after = client.list(&heartbeats).await?.kvs;
        ensure!(before.len() == 1 && before == after, "{before:?} became {after:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn concurrent_reports_to_one_instance_are_all_kept() -> Result<()> {
    let (_cluster, client) = start(1, &[]).await?;
    let ids: Vec<String> = (0..8).map(|id| id.to_string()).collect();
    let checks = ids.iter().map(|id| InstanceCheck { id: id.clone(), ttl_ms: HOUR_MS, ..Default::default() });
    let instance = client.registry().register(web("a", checks.collect::<Vec<_>>())).await?;
    futures::future::try_join_all(ids.iter().map(|id| instance.set_check(id, Passing, ""))).await?;
    assert_eq!(health(&client).await?, [Passing]);
    Ok(())
}

#[tokio::test]
async fn a_leader_change_or_an_outage_does_not_change_healthy_instances() -> Result<()> {
    let ((mut cluster, client), (address, status)) = (start(3, &[ALLOW_PROBES]).await?, backend().await?);
    client.registry().register(web("a", [InstanceCheck { http: format!("http://{address}/"), ..frequent() }])).await?;
    let reporter = client.registry().register(web("b", [passing_ttl(HOUR_MS)])).await?;
    wait_for_health(&client, &[Passing, Passing]).await?;
    let records = client.list(&Keys::prefix("web/")).await?.kvs;

    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    // The lease ends before the new leader has led for one TTL, as it can when heartbeats were lost in the election.
    client.delete(&Keys::prefix("conclave/heartbeats/")).await?;
    for n in (0..3).filter(|n| *n != leader) {
        cluster.kill(n)?;
    }
    cluster.start_members(&[0, 1, 2])?;
    eventually("probes by the new leader", async || {
        let leader = cluster.members[cluster.leader().await?].client;
        ensure!(metric(leader, "conclave_health_checks_answers_total{status=\"success\"}")? >= 3.0);
        Ok(())
    })
    .await?;
    reporter.set_check("", Passing, "").await?;
    assert_eq!(client.list(&Keys::prefix("web/")).await?.kvs, records);
    assert_eq!(client.list(&Keys::prefix("conclave/heartbeats/")).await?.kvs.len(), 1);

    status.store(500, Relaxed);
    wait_for_health(&client, &[Critical, Passing]).await
}

#[tokio::test]
async fn a_new_leader_waits_before_it_removes_an_instance() -> Result<()> {
    let (mut cluster, client) = start(1, &[]).await?;
    let check = InstanceCheck { deregister_after_ms: Some(1), ..passing_ttl(HOUR_MS) };
    let instance = client.registry().register(web("a", [check])).await?;
    cluster.kill(0)?;
    let restarted = Instant::now();
    cluster.start_members(&[0])?;
    instance.set_check("", Critical, "").await?;
    wait_for_health(&client, &[]).await?;
    assert!(restarted.elapsed() >= Duration::from_secs(3), "a new leader first waits for instances to reconnect");
    Ok(())
}

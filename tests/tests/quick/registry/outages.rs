//! Health and lookups with a full store, a lagging member and a lost quorum.

use anyhow::Result;
use conclave_client::registry::{
    Health::{Critical, Maintenance, Passing, Warning},
    InstanceCheck,
};
use conclave_tests::{
    cluster::{Cluster, eventually},
    consul::Connection,
    http1,
    process::{Kind, Tracer, metric, wait_for_metric},
};
use conclave_wire::etcdserverpb::{LeaseGrantRequest, LeaseLeasesRequest};

use super::{ALLOW_PROBES, HOUR_MS, REGISTER, health, passing_ttl, start, start_with_consul, wait_for_health, web};

/// The tests raise the alarm with one oversized write, and it would end while they run.
const KEEP_ALARM: &str = "--auto-disarm-nospace=false";

#[tokio::test]
async fn a_cluster_at_level_1_registers_and_checks_instances() -> Result<()> {
    // A new cluster stays at level 1 while one of its initial members is absent.
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.start_members(&[0, 1])?;
    let client = cluster.root(0).await?;

    let checks = (0..17).map(|id| InstanceCheck { id: id.to_string(), ..passing_ttl(HOUR_MS) });
    let instance = client.registry().register(web("a", Vec::from_iter(checks))).await?;
    assert!(client.get("web/a").await?.is_some());
    instance.add_check(passing_ttl(100)).await?;
    wait_for_health(&client, &[Critical]).await?;
    assert_eq!(metric(cluster.members[0].client, "conclave_feature_level")?, 1.0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn health_stays_current_in_a_full_store() -> Result<()> {
    let (cluster, client) = start(1, &["--quota-backend-bytes=1000000", KEEP_ALARM]).await?;
    let instance = client.registry().register(web("a", [passing_ttl(HOUR_MS)])).await?;
    assert!(cluster.conclavectl(0, "quota set conclave/ --bytes=1")?.output()?.status.success());
    instance.set_check("", Critical, "this note exceeds the prefix quota").await?;

    assert!(client.put("/other", vec![0_u8; 1_100_000]).await.is_err());
    assert!(cluster.ctl(0, &["alarm", "list"])?.contains("NOSPACE"));
    for status in [Passing, Warning, Critical, Passing] {
        instance.set_check("", status, "").await?;
        assert_eq!((health(&client).await?, client.get("web/a").await?.is_some()), (vec![status], status != Critical));
    }
    instance.add_check(passing_ttl(100)).await?;
    wait_for_health(&client, &[Critical]).await?;
    instance.set_maintenance(Some("upgrade")).await?;
    assert!(client.registry().register(web("b", [])).await.is_err());
    assert_eq!(health(&client).await?, [Maintenance]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn a_plain_record_returns_to_service_in_a_full_store() -> Result<()> {
    let (cluster, client) = start(1, &["--quota-backend-bytes=1000000", KEEP_ALARM, ALLOW_PROBES]).await?;
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let address = socket.local_addr()?.to_string();
    let check =
        serde_json::json!({ "tcp": address, "every_ms": 100, "withdraw_after_ms": 0, "record": { "Addr": address } });
    client.put("conclave/checks/web/a", check.to_string()).await?;
    assert!(client.put("/other", vec![0_u8; 1_100_000]).await.is_err());
    assert!(cluster.ctl(0, &["alarm", "list"])?.contains("NOSPACE"));

    let listener = socket.listen(1_024)?;
    wait_for_health(&client, &[Passing]).await?;
    drop(listener);
    wait_for_health(&client, &[Critical]).await
}

#[tokio::test]
async fn a_lagging_member_does_not_drop_a_change_of_status() -> Result<()> {
    let (cluster, client, ports) = start_with_consul(2, &[]).await?;
    let leader = cluster.leader().await?;
    let lagging = ports[1 - leader];
    lagging.put(REGISTER, r#"{"Name":"web","Check":{"TTL":"1h","Status":"passing"}}"#)?;
    let stall = Tracer::stall_apply(cluster.server(1 - leader)?)?;
    ports[leader].put("agent/check/warn/service:web", "")?;
    assert_eq!(lagging.get("health/checks/web?stale")?[0]["Status"], "passing");

    // A heartbeat that repeats the true status needs no current view. The one that changes it must wait for one.
    let mut change = Connection::open(lagging.http)?;
    change.send("PUT", "agent/check/pass/service:web", "")?;
    for _ in 0..2 {
        lagging.put("agent/check/warn/service:web", "")?;
    }
    drop(stall);
    change.receive()?.ok()?;
    assert_eq!(health(&client).await?, [Passing]);
    Ok(())
}

#[tokio::test]
async fn an_interrupted_change_of_status_leaves_no_lease_to_mislead_a_lagging_member() -> Result<()> {
    let (cluster, client) = start(1, &[]).await?;
    let instance = client.registry().register(web("a", [passing_ttl(HOUR_MS)])).await?;
    let passing = client.list(&conclave_client::Keys::prefix("conclave/heartbeats/")).await?.kvs[0].lease;
    let mut leases = cluster.client(0).await?.lease;
    leases.lease_grant(LeaseGrantRequest { ttl: 3_600, id: passing ^ 1 }).await?;

    instance.set_check("", Warning, "").await?;
    assert_eq!(leases.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_member_without_a_quorum_serves_only_those_who_accept_stale_data() -> Result<()> {
    let (mut cluster, client, ports) = start_with_consul(2, &[]).await?;
    let consul = ports[0];
    consul.put(REGISTER, r#"{"Name":"web"}"#)?;
    client.put("/unconfirmed-after-a-crash", "").await?;
    let mut watcher = Connection::open(consul.http)?;
    watcher.send(
        "GET",
        &format!("health/service/web?index={}", consul.call("GET", "health/service/web", "")?.index),
        "",
    )?;
    wait_for_metric(cluster.members[0].client, "conclave_consul_blocked_queries", 1.0).await?;

    cluster.kill(1)?;
    assert_eq!(watcher.receive()?.status, 500);
    assert_eq!(consul.get("agent/health/service/id/web")?["AggregatedStatus"], "passing");
    assert_eq!(consul.call("GET", "health/service/web?max_stale=2s", "")?.status, 500);
    assert_eq!(consul.get("health/service/consul?passing&max_stale=1h")?.as_array().map(Vec::len), Some(1));

    cluster.kill(0)?;
    cluster.spawn(0)?;
    let found = eventually("a stale lookup", async || consul.get("health/service/web?stale")).await?;
    assert_eq!(found[0]["Service"]["ID"], "web");
    assert_eq!(http1::get(consul.http, "/")?.0, 503, "a load balancer must not take the member for ready");
    Ok(())
}

//! Nodes, and the parts of a registration that only the Consul API has.

use anyhow::{Result, ensure};
use conclave_client::{
    Client,
    registry::Health::{Critical, Maintenance, Passing},
};
use conclave_tests::cluster::eventually;
use serde_json::json;

use super::{REGISTER, health, start_with_consul, wait_for_health};

async fn wait_for_records(client: &Client, expected: usize) -> Result<()> {
    eventually("the endpoint records", async || {
        ensure!(client.list(&conclave_client::Keys::prefix("web/")).await?.kvs.len() == expected);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn instances_follow_the_health_of_their_node() -> Result<()> {
    let (mut cluster, client, ports) = start_with_consul(1, &[]).await?;
    let consul = ports[0];
    consul.put(REGISTER, r#"{"Name":"web","ID":"a"}"#)?;
    let index = |path: &str| anyhow::Ok(consul.call("GET", path, "")?.ok()?.index);
    let before = index("health/service/web")?;

    consul.put("agent/maintenance?enable=true&reason=kernel", "")?;
    assert!(index("health/service/web")? > before);
    consul.put(REGISTER, r#"{"Name":"web","ID":"b"}"#)?;
    cluster.kill(0)?;
    cluster.start_members(&[0])?;
    wait_for_health(&client, &[Maintenance, Maintenance]).await?;
    wait_for_records(&client, 0).await?;
    assert_eq!(consul.get("agent/checks")?["_node_maintenance"]["Notes"], "kernel");

    let listed = index("catalog/services")?;
    consul.put("agent/maintenance?enable=false", "")?;
    consul.put("agent/check/register", r#"{"Name":"disk","TTL":"1h"}"#)?;
    assert_eq!(health(&client).await?, [Critical, Critical]);
    for note in ["1", "2", "3"] {
        consul.put(&format!("agent/check/pass/disk?note={note}"), "")?;
    }
    wait_for_records(&client, 2).await?;
    assert_eq!(health(&client).await?, [Passing, Passing]);
    assert_eq!(consul.get("agent/checks")?["disk"]["Output"], "3");
    assert_eq!(index(&format!("catalog/services?index={}&wait=1ms", listed + 1))?, listed);
    Ok(())
}

#[tokio::test]
async fn an_external_node_reads_back_as_it_was_registered() -> Result<()> {
    let (_cluster, _, ports) = start_with_consul(1, &[]).await?;
    let consul = ports[0];
    let tagged = json!({ "grpc": { "Address": "grpc://127.0.1.1:9000", "Port": 9000 } });
    let mut entry = json!({
        "Node": "db-1", "Address": "127.0.1.1", "NodeMeta": { "rack": "a" },
        "Service": { "Service": "db: main/eu", "ID": "db", "TaggedAddresses": tagged, "EnableTagOverride": true },
        "Check": { "Name": "up", "Status": "passing", "ServiceID": "unknown" },
    });
    assert_eq!(consul.call("PUT", "catalog/register", &entry.to_string())?.status, 500);
    assert!(consul.get("catalog/node/db-1")?.is_null());

    entry["Check"]["ServiceID"] = "db".into();
    consul.put("catalog/register", &entry.to_string())?;
    consul.put("catalog/register", r#"{"Node":"db-1","Address":"127.0.1.2","NodeMeta":{"rack":"b"}}"#)?;
    let found = &consul.get("health/service/db:%20main/eu?passing&node-meta=rack:b")?[0];
    assert_eq!(
        [&found["Node"]["Address"], &found["Service"]["Address"], &found["Checks"][0]["Name"]],
        ["127.0.1.2", "127.0.1.2", "up"]
    );
    assert_eq!([&found["Service"]["TaggedAddresses"], &found["Service"]["EnableTagOverride"]], [&tagged, &json!(true)]);
    assert_eq!(consul.get("catalog/services?filter=NodeMeta.rack==b")?, json!({ "db: main/eu": [] }));
    assert_eq!(consul.get("catalog/nodes?filter=Meta.rack==a")?, json!([]));

    for (node, port) in [("old", 1), ("OLD", 2), ("new", 3)] {
        let entry = json!({
            "Node": node, "ID": "00000000-0000-0000-0000-000000000001", "Address": "127.0.1.3",
            "Service": { "Service": "@team/cache", "Port": port },
        });
        consul.put("catalog/register", &entry.to_string())?;
        let found = consul.get("catalog/service/@team/cache")?;
        assert!(found[0]["ServicePort"] == port && found[1].is_null(), "{found}");
    }

    for node in ["new", "db-1"] {
        let by_name = consul.get(&format!("catalog/node/{node}"))?;
        let id = by_name["Node"]["ID"].as_str().unwrap_or_default().to_uppercase();
        assert_eq!(consul.get(&format!("catalog/node/{id}"))?, by_name);
    }

    consul.put("catalog/deregister", r#"{"Node":"DB-1"}"#)?;
    assert!(consul.get("catalog/node/db-1")?.is_null());

    consul.put(REGISTER, r#"{"Name":"web","Address":"https://web.example:8443/v1"}"#)?;
    assert_eq!(consul.get("agent/service/web")?["Address"], "https://web.example:8443/v1");
    Ok(())
}

//! Plain endpoint records, lists, the JSON gateway and `conclavectl`.

use anyhow::{Result, ensure};
use conclave_client::{Code, Keys, Record, Registration, registry::Health};
use conclave_tests::{cluster::eventually, etcdctl::Bare, http1::post, process::metric};
use serde_json::json;

use super::{ALLOW_PROBES, assert_rejected, health, start, wait_for_health, web};

const ETCD_RECORD: &str = r#"{"Op":0,"Addr":"127.0.0.1:81","Metadata":null}"#;

#[tokio::test]
async fn plain_records_are_served_and_other_keys_are_left_alone() -> Result<()> {
    let (cluster, client) = start(1, &[]).await?;
    assert_eq!(client.put("web/etcd", ETCD_RECORD).await?, 2, "the registry has written nothing");
    client.put("web/settings", r#"{"Addr":"127.0.0.1:6379","Password":"secret"}"#).await?;
    client.put("/apps/web/nested", ETCD_RECORD).await?;
    assert!(metric(cluster.members[0].client, "conclave_registry_services").is_err(), "no catalog is loaded");
    assert_eq!(health(&client).await?, [Health::Passing]);
    assert_eq!(metric(cluster.members[0].client, "etcd_debugging_mvcc_watcher_total")?, 0.0);

    let registration = Registration::begin(&client, "web", Record { healthy: false, ..Record::new("a:1") }).await?;
    wait_for_health(&client, &[Health::Critical, Health::Passing]).await?;
    registration.drain(std::time::Duration::ZERO).leave().await;
    wait_for_health(&client, &[Health::Passing]).await?;
    assert_rejected(
        client.registry().register(web("settings", [])).await,
        Code::FailedPrecondition,
        "holds other data",
    );

    client.registry().expose("web", "/apps/web").await?;
    client.put("/apps/web/later", ETCD_RECORD).await?;
    assert_eq!(health(&client).await?.len(), 3);
    client.registry().unexpose("web").await?;
    client.put("web/etcd", "no longer a record").await?;
    assert_eq!(client.registry().services().await?, []);

    client.put("conclave/checks/web/x", format!(r#"{{"tcp":"127.0.0.1:81","record":{ETCD_RECORD}}}"#)).await?;
    assert_eq!(health(&client).await?, [Health::Critical], "the record of a check is listed while it is withdrawn");
    let output = async || anyhow::Ok(client.registry().instances("web").await?[0].checks[0].output.clone());
    assert_eq!(output().await?, "the health check of 127.0.0.1:81 is not passing");

    let check = format!(r#"{{"http":"http://user:secret@127.0.0.1:81/health?token=secret","record":{ETCD_RECORD}}}"#);
    client.put("conclave/checks/web/x", check).await?;
    client.put("web/x", ETCD_RECORD).await?;
    assert_eq!(output().await?, "the health check of http://127.0.0.1:81/health passes");
    Ok(())
}

#[tokio::test]
async fn the_deleted_record_of_a_managed_instance_returns() -> Result<()> {
    let (_cluster, client) = start(1, &[]).await?;
    client.registry().register(web("a", [])).await?;
    // The second deletion may come before the leader has seen that the first was repaired.
    for _ in 0..2 {
        client.delete(&Keys::prefix("web/")).await?;
        eventually("restored record", async || {
            ensure!(client.get("web/a").await?.is_some());
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_failed_address_is_withdrawn_from_the_key_of_a_managed_instance() -> Result<()> {
    let (_cluster, client) = start(1, &[ALLOW_PROBES]).await?;
    client.registry().register(web("a", [])).await?;
    let managed_record = client.get("web/a").await?.map(|kv| kv.value);

    // The socket never listens, so the probe fails.
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let address = socket.local_addr()?.to_string();
    let record = json!({ "Addr": address });
    client.put("web/a", record.to_string()).await?;
    let check = json!({ "tcp": address, "every_ms": 100, "withdraw_after_ms": 0, "record": record });
    client.put("conclave/checks/web/a", check.to_string()).await?;

    eventually("record of the managed instance", async || {
        ensure!(client.get("web/a").await?.map(|kv| kv.value) == managed_record);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn records_above_the_limit_appear_when_there_is_space() -> Result<()> {
    let (cluster, client) = start(1, &["--registry-max-instances=2"]).await?;
    for key in ["db/a", "db/b", "web/a"] {
        client.put(key, ETCD_RECORD).await?;
    }
    assert_eq!(health(&client).await?, []);
    assert_eq!(metric(cluster.members[0].client, "conclave_registry_incomplete")?, 1.0);
    client.delete(&Keys::prefix("db/")).await?;
    wait_for_health(&client, &[Health::Passing]).await
}

#[tokio::test]
async fn a_rewritten_record_stays_in_a_catalog_that_another_service_has_filled() -> Result<()> {
    let (cluster, client) = start(1, &["--registry-max-instances=100"]).await?;
    client.put("web/a", ETCD_RECORD).await?;
    assert_eq!(health(&client).await?, [Health::Passing]);
    // Together they exceed the smallest limit on text, which is 1 MiB.
    let large = json!({ "Addr": "127.0.0.1:81", "Metadata": { "labels": { "text": "x".repeat(60_000) } } });
    for id in 0..20 {
        client.put(format!("db/{id}"), large.to_string()).await?;
    }
    client.put("web/a", ETCD_RECORD).await?;
    assert_eq!(health(&client).await?, [Health::Passing]);
    assert_eq!(metric(cluster.members[0].client, "conclave_registry_incomplete")?, 1.0);
    Ok(())
}

#[tokio::test]
async fn the_gateway_registers_and_lists_in_pages() -> Result<()> {
    let (cluster, _) = start(1, &[]).await?;
    let call = |route: &str, body: serde_json::Value| {
        post(cluster.members[0].client, &format!("/v3/conclave/registry/{route}"), &[], &body.to_string())?.value()
    };
    for (service, port, tag) in [("web", 1, "v2"), ("web", 2, "v1"), ("web", 3, "V2"), ("db", 1, "v2")] {
        call("register", json!({ "instance": { "service": service, "host": "::1", "port": port, "tags": [tag] } }))?;
    }
    for (route, mut request, field, expected) in [
        ("services", json!({ "limit": 1 }), "name", ["db", "web"]),
        ("instances", json!({ "limit": 1, "service": "web", "tags": ["v2"] }), "id", ["[::1]:1", "[::1]:3"]),
    ] {
        for expected in expected {
            let page = call(route, request.clone())?;
            assert!(page[route][0][field] == expected && page[route][1].is_null(), "{page}");
            request["page_token"] = page["next_page_token"].clone();
        }
        assert!(request["page_token"].is_null(), "{request}");
    }
    Ok(())
}

#[tokio::test]
async fn conclavectl_manages_an_instance() -> Result<()> {
    let (cluster, _) = start(1, &[]).await?;
    let ctl = Bare::conclavectl(cluster.members[0].client)?;
    for (line, expected) in [
        ("register web [::1]:80 --ttl=1h --id=a --tag=v2", "+ [::1]:80 weight=1 id=a tags=v2\n"),
        ("heartbeat web a --status=warning --note=slow", ""),
        ("health web", "[::1]:80 warning id=a tags=v2\n  ttl warning: slow\n"),
        ("maintenance web a", ""),
        ("list", "web passing=0 warning=0 critical=0 maintenance=1\n"),
        ("list web", ""),
        ("maintenance web a --disable", ""),
        ("list web", "[::1]:80 weight=1 id=a\n"),
        ("deregister web a", ""),
        ("list", ""),
    ] {
        let common = ["--dial-timeout=30s", "--command-timeout=30s", "service"];
        let output = ctl.run(&common.into_iter().chain(line.split(' ')).collect::<Vec<_>>(), "")?;
        ensure!(output.success && output.out == expected, "{line}: {output:?}");
    }
    ensure!(!ctl.run(&["service", "deregister", "web", "a"], "")?.success);
    Ok(())
}

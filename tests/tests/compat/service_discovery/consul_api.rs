//! Blocking queries, ID scopes and errors of the Consul API.

use anyhow::Result;
use conclave_tests::{etcdctl::Bare, http1::send_request};
use serde_json::json;
use tokio::net::TcpSocket;

use super::{Member, expect_dig, get};

#[test]
fn a_blocking_query_returns_when_its_own_service_changes() -> Result<()> {
    let member = Member::start(&[])?;
    let mut index = member.ports.call("GET", "health/service/web", "")?.index;
    for (count, name) in (1..).zip(["WEB", "web", "Web"]) {
        let mut watcher = member.block(&format!("health/service/{name}?index={index}"))?;
        member.register("other", &format!("127.0.1.{count}"))?;
        index = member.register("web", &format!("127.0.2.{count}"))?;
        let reply = watcher.receive()?;
        assert_eq!((reply.index, reply.json()?.as_array().map(Vec::len)), (index, Some(count)));
    }
    for query in [&format!("index={index}&wait=10ms"), "index=18446744073709551615", "stale&index=999999"] {
        assert_eq!(member.ports.call("GET", &format!("health/service/web?{query}"), "")?.ok()?.index, index);
    }
    let mut watcher = member.block(&format!("health/state/any?index={index}"))?;
    index = member.register("db", "127.0.3.1")?;
    assert!(watcher.receive()?.body.contains("_registered:127.0.3.1"));
    let mut watcher = member.block(&format!("catalog/service/db?index={index}"))?;
    member.ports.put("agent/service/deregister/127.0.3.1", "")?;
    let reply = watcher.receive()?;
    assert!(reply.index > index && reply.body == "[]", "{reply:?}");
    Ok(())
}

#[test]
fn blocked_queries_are_limited_and_end_on_disconnect_or_shutdown() -> Result<()> {
    let mut member = Member::start(&["--registry-max-watchers=1"])?;
    let path = format!("health/service/web?index={}", member.register("web", "127.0.0.2")?);
    let first = member.block(&path)?;
    let rejected = member.ports.call("GET", &path, "")?;
    assert!(rejected.status == 500 && rejected.body.contains("--registry-max-watchers"), "{rejected:?}");
    drop(first);
    member.wait_for_metric("conclave_consul_blocked_queries", 0.0)?;
    let mut second = member.block(&path)?;
    assert!(member.server.stop()?.success());
    assert!(second.receive()?.ok()?.body.contains("127.0.0.2"));
    Ok(())
}

#[tokio::test]
async fn ids_are_scoped_by_source_address_unless_the_flag_says_otherwise() -> Result<()> {
    for (flag, instances, deregistration) in
        [("--consul-id-scope=address", 2, 404), ("--consul-id-scope=cluster", 1, 200)]
    {
        let member = Member::start(&[flag])?;
        for host in [2, 3] {
            let socket = TcpSocket::new_v4()?;
            socket.bind(([127, 0, 0, host], 0).into())?;
            let stream = socket.connect(member.ports.http).await?.into_std()?;
            stream.set_nonblocking(false)?;
            assert_eq!(
                send_request(stream, "PUT", "/v1/agent/service/register", &[], r#"{"Name":"web"}"#)?.status,
                200
            );
        }
        let listed = member.ports.get("catalog/service/web")?;
        assert_eq!(listed.as_array().map(Vec::len), Some(instances));
        assert_eq!(listed[instances - 1]["ServiceAddress"], "127.0.0.3");
        assert_eq!(member.ports.call("PUT", "agent/service/deregister/web", "")?.status, deregistration);
        member.ports.put("catalog/deregister", r#"{"Node":"127.0.0.3","ServiceID":"web"}"#)?;
        assert_eq!(member.ports.get("catalog/service/web")?.as_array().map(Vec::len), Some(instances - 1));
    }
    Ok(())
}

#[test]
fn reusing_an_id_moves_the_instance_to_the_new_service() -> Result<()> {
    let member = Member::start(&[])?;
    member.register("old", "127.0.0.2")?;
    member.register("new", "127.0.0.2")?;
    assert_eq!(member.ports.get("catalog/services")?, json!({ "consul": [], "new": [] }));
    Ok(())
}

#[test]
fn records_of_etcds_naming_package_are_served() -> Result<()> {
    let member = Member::start(&[])?;
    let put = [
        "put",
        "web/a",
        r#"{"Op":0,"Addr":"127.0.0.2:80","Metadata":null}"#,
        "--dial-timeout=30s",
        "--command-timeout=30s",
    ];
    assert!(Bare::new(member.server.client).run(&put, "")?.success);
    assert_eq!(member.ports.get("health/service/web?passing")?[0]["Node"]["Node"], "127.0.0.2");
    assert!(get(member.server.client, "/sd/prometheus", &[])?.1.contains("127.0.0.2:80"));
    expect_dig(member.ports.dns, "web.service.conclave SRV", "80 7f000002.addr.conclave.")
}

#[test]
fn bad_requests_name_the_cause_and_change_nothing() -> Result<()> {
    const REGISTER: &str = "agent/service/register";
    let member = Member::start(&["--host-whitelist=known.test"])?;
    let probe = json!({ "Name": "a", "Check": { "TCP": member.ports.dns, "Interval": "1s" } }).to_string();
    for (method, path, body, status, cause) in [
        ("PUT", REGISTER, "", 400, "not a JSON object"),
        ("PUT", REGISTER, &r#"{"a":"#.repeat(10_000), 400, "recursion limit"),
        ("PUT", REGISTER, &" ".repeat((512 << 10) + 1), 413, "too large"),
        ("PUT", REGISTER, r#"{"Name":"_nodes"}"#, 400, "service name"),
        ("PUT", REGISTER, &probe, 400, "--health-checks-targets"),
        ("POST", REGISTER, r#"{"Name":"a"}"#, 405, "use PUT"),
        ("PUT", "agent/check/register", r#"{"Name":"a"}"#, 400, "TTL must be > 0"),
        ("PUT", "agent/check/pass/a", "", 404, "Unknown check ID"),
        ("PUT", "agent/service/maintenance/a", "", 400, "enable"),
        ("GET", "health/service/", "", 400, "Missing service name"),
        ("GET", "health/service/%ff", "", 400, "UTF-8"),
        ("GET", "health/service/a?filter=x", "", 500, "expression"),
        ("GET", "health/state/any?max_stale=x", "", 400, "Invalid max_stale"),
        ("GET", "connect/ca/roots", "", 501, "service mesh is out of scope"),
    ] {
        let reply = member.ports.call(method, path, body)?;
        assert!(reply.status == status && reply.body.contains(cause), "{path}, {cause}: {reply:?}");
    }
    assert_eq!(get(member.ports.http, "/v1/catalog/services", &[("Host", "other.test")])?.0, 421);
    assert_eq!(member.ports.get("catalog/services")?, json!({ "consul": [] }));
    member.wait_for_metric("conclave_consul_requests_total{code=\"501\",route=\"other\"}", 1.0)
}

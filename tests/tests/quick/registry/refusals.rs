//! `doctor` reports the failures that a framework's program does not notice.

use std::io::{Read, Write};

use anyhow::{Context, Result, ensure};
use conclave_client::registry::{InstanceCheck, ServiceInstance};
use conclave_tests::{
    client::{TIMEOUT, connect_tcp},
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::free_ports,
};
use conclave_wire::{
    conclave::admin::v1::{OverviewRequest, inspect_client::InspectClient},
    etcdserverpb as pb,
};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::{REGISTER, access::enable_auth, connect, frequent, options, plan_with_consul, start_with_consul, web};

/// Returns the report of `doctor` at the first member.
fn doctor(cluster: &Cluster, flags: &[&str]) -> Result<Value> {
    let arguments = [&["doctor", "-w", "json"], flags].concat();
    let printed = Bare::conclavectl(cluster.members[0].client)?.run(&arguments, "")?;
    serde_json::from_str(&printed.out).with_context(|| format!("{printed:?}"))
}

/// Returns the weight, evidence and remedy of each finding of `rule`.
fn findings(report: &Value, rule: &str) -> Vec<String> {
    let all = report["findings"].as_array().into_iter().flatten().filter(|finding| finding["rule"] == rule);
    all.map(|finding| ["weight", "what", "todo"].map(|field| finding[field].as_str().unwrap_or_default()).join(" => "))
        .collect()
}

/// Checks that there is one finding for each list of texts, and no other.
fn expect_findings(report: &Value, rule: &str, expected: &[&[&str]]) -> Result<()> {
    let found = findings(report, rule);
    let is_found = |texts: &&[&str]| found.iter().any(|finding| texts.iter().all(|text| finding.contains(text)));
    ensure!(found.len() == expected.len() && expected.iter().all(is_found), "not {expected:?}: {report:#}");
    Ok(())
}

/// While authentication is off, any caller gets a member's status from its peer port.
async fn check_hidden_from_outsiders(cluster: &Cluster, n: usize, service: &str) -> Result<()> {
    let ids = cluster.status(n).await?.header.unwrap_or_default();
    let mut stream = connect_tcp(cluster.members[n].peer, TIMEOUT)?;
    write!(stream, "GET /members/status?cluster={:x}&member={:x} HTTP/1.0\r\n\r\n", ids.cluster_id, ids.member_id)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;

    let page = String::from_utf8_lossy(&response);
    ensure!(page.contains("etcd_server_has_leader") && !page.contains(service), "{page}");
    Ok(())
}

#[tokio::test]
async fn root_learns_of_each_members_refusals_until_the_registrations_succeed() -> Result<()> {
    const RULE: &str = "registration-refused";
    let (mut cluster, ports) = plan_with_consul(3, &["--bcrypt-cost=4"])?;
    // `doctor` reaches the last member only through the first.
    cluster.members[2].flags.push(format!("--advertise-client-urls=http://{}", free_ports()?.0));
    cluster.start_members(&[0, 1, 2])?;
    let client = connect(&cluster).await?;
    ports.iter().try_for_each(|ports| ports.wait_until_writable())?;

    // Spring Cloud Consul sends this by default.
    let check = json!({ "HTTP": "http://127.0.0.1:1/actuator/health", "Interval": "10s" });
    let spring = json!({ "ID": "shop-1", "Name": "shop", "Address": "127.0.0.1", "Port": 1, "Check": check });
    for _ in 0..3 {
        assert_eq!(ports[2].call("PUT", REGISTER, &spring.to_string())?.status, 400);
    }
    let shop: &[&str] =
        &["\"shop\"", "\"shop-1\" from 127.0.0.1; seen by m3", "=> add the instance's network to --health"];
    eventually("the hidden member's refusal", async || expect_findings(&doctor(&cluster, &[])?, RULE, &[shop])).await?;
    cluster.wait_for_log(2, "--health-checks-targets on every member").await?;
    assert_eq!(cluster.server(2)?.log().lines().filter(|line| line.contains("shop-1")).count(), 1);

    check_hidden_from_outsiders(&cluster, 2, "shop").await?;

    enable_auth(&cluster, &client, &["web/"]).await?;
    let app = options(&cluster).user("app", "secret").connect().await?;
    let probe = InstanceCheck { tcp: "127.0.0.1:1".into(), ..frequent() };
    ensure!(app.registry().register(ServiceInstance { service: "db".into(), ..web("a", [probe]) }).await.is_err());
    let wrong_token = ports[1].call("PUT", &format!("{REGISTER}?token=app:wrong"), r#"{"Name":"cart"}"#)?;
    let entry = r#"{"Node":"n","Address":"127.0.0.1","Service":{"Service":"web","Port":70000}}"#;
    let invalid = ports[0].call("PUT", "catalog/register?token=app:secret", entry)?;
    assert_eq!((wrong_token.status, invalid.status), (403, 400));

    // Another member accepts the corrected registration.
    ports[0].put(&format!("{REGISTER}?token=root:secret"), r#"{"ID":"shop-1","Name":"shop"}"#)?;
    let remaining: [&[&str]; 3] =
        [&["\"db\"", "permission denied"], &["\"cart\"", "valid token"], &["\"web\"", "Port"]];
    eventually("the others", async || expect_findings(&doctor(&cluster, &["--user=root:secret"])?, RULE, &remaining))
        .await?;

    let restricted = doctor(&cluster, &["--user=app:secret"])?;
    expect_findings(&restricted, RULE, &[])?;
    ensure!(restricted["not_looked_at"].to_string().contains("refused registrations on"), "{restricted}");
    let login = pb::AuthenticateRequest { name: "app".into(), password: "secret".into() };
    let token = cluster.client(0).await?.auth.authenticate(login).await?.into_inner().token;
    let mut request = tonic::Request::new(OverviewRequest::default());
    request.metadata_mut().insert("token", token.parse()?);
    let channel = Channel::from_shared(cluster.members[0].url())?.connect().await?;
    let overview = InspectClient::new(channel).overview(request).await?.into_inner();
    ensure!(overview.members.len() == 3 && !format!("{overview:?}").contains("cart"), "{overview:?}");
    Ok(())
}

#[tokio::test]
async fn a_refusal_shows_no_secret_and_is_a_note_once_its_program_has_another_id() -> Result<()> {
    let (cluster, _, ports) = start_with_consul(1, &[]).await?;
    let register = |name: &str, id: &str, check: Value| {
        ports[0].call("PUT", REGISTER, &json!({ "Name": name, "ID": id, "Check": check }).to_string())
    };
    for (name, url, header) in [
        ("header", "http://127.0.0.1:1", json!({ "Authorization": "Bearer SECRET" })),
        ("scheme", "u:SECRET@127.0.0.1:1/?token=SECRET", Value::Null),
        ("slash", "http://u:SECRET/x@127.0.0.1:1", Value::Null),
        ("quote", "a\" SECRET b", Value::Null),
    ] {
        let reply = register(name, name, json!({ "HTTP": url, "Interval": "10s", "Header": header }))?;
        ensure!(reply.status == 400 && reply.body.contains("SECRET"), "{reply:?}");
    }
    register("header", "random", Value::Null)?.ok()?;

    let report = doctor(&cluster, &[])?;
    let expected: [&[&str]; 4] = [
        &["note => ", "\"header\"", "invalid Header"],
        &["soon => ", "\"scheme\"", "not a URL"],
        &["soon => ", "\"slash\""],
        &["soon => ", "\"quote\""],
    ];
    expect_findings(&report, "registration-refused", &expected)?;
    cluster.wait_for_log(0, "quote").await?;
    ensure!(!report.to_string().contains("SECRET") && !cluster.logs().contains("SECRET"), "{report}");
    Ok(())
}

#[tokio::test]
async fn doctor_names_blocked_locks_and_what_authentication_would_cut_off() -> Result<()> {
    let (cluster, client, ports) = start_with_consul(1, &["--bcrypt-cost=4"]).await?;
    let mut stubs = cluster.client(0).await?;
    for id in [26, 27] {
        stubs.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 3_600 }).await?;
    }
    let register = |name: &str| ports[0].put(REGISTER, &json!({ "Name": name, "Port": 1 }).to_string());
    let mut put = async |key: &'static str, value: &'static str, lease| {
        stubs.kv.put(pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }).await
    };

    // A candidate's key is named after its lease: 26 is `1a`, and 27 is `1b`.
    register("stuck")?;
    put("stuck/1a", "", 26).await?;
    put("standby/1a", "", 26).await?;
    put("standby/config", "", 0).await?;
    put("standby/1b", "", 27).await?;
    put("alone/1a", "", 26).await?;
    register("alone")?;
    put("zero.rpc/26", "127.0.0.1:8080", 26).await?;
    put("zero.rpc/1b", "", 27).await?;

    // None of these is blocked.
    put("healthy/1a", "127.0.0.1:8080", 26).await?;
    put("healthy/1b", "127.0.0.1:8081", 27).await?;
    put("healthy/progress", "", 0).await?;
    register("order.rpc")?;
    put("order.rpc/26", "127.0.0.1:8080", 26).await?;
    put("order.rpc/27", "order-1.svc:8080", 27).await?;
    put("order.rpc/1b", r#"{"Op":0,"Addr":"127.0.0.1:8081"}"#, 27).await?;

    let report = doctor(&cluster, &[])?;
    let blocked: [&[&str]; 4] = [
        &["soon => for the lock or election \"stuck\", 1 candidate waits behind \"stuck/stuck"],
        &["note => if \"standby\" is a lock or election, 1 candidate waits behind \"standby/config\""],
        &["\"alone\", the next candidate will wait"],
        &["\"zero.rpc\", 1 candidate waits behind \"zero.rpc/26\""],
    ];
    expect_findings(&report, "lock-blocked", &blocked)?;
    ["auth-not-enabled", "anonymous-user-needed"].iter().try_for_each(|rule| expect_findings(&report, rule, &[]))?;

    client.admin().add_user("first", Some("secret")).await?;
    let report = doctor(&cluster, &[])?;
    expect_findings(&report, "auth-not-enabled", &[&["--anonymous-user"]])?;
    expect_findings(&report, "anonymous-user-needed", &[&["serves DNS without --registry-anonymous-user"]])?;

    enable_auth(&cluster, &client, &["stuck/"]).await?;
    let report = doctor(&cluster, &["--user=app:secret"])?;
    expect_findings(&report, "lock-blocked", &blocked[..1])?;
    expect_findings(&report, "anonymous-user-missing", &[&["serves DNS without --registry-anonymous-user"]])
}

//! Crosses every front end with identity, audit, metrics, logs, load reports, rates and memory.

use anyhow::{Result, ensure};
use conclave_api::Protocol;
use conclave_tests::{
    client::TIMEOUT,
    cluster::eventually,
    http1::{post, send_request},
    process::metric,
    zookeeper::request,
};
use conclave_wire::{
    conclave::v1::{DeregisterRequest, Health, ListInstancesRequest, SetCheckRequest},
    etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest},
};
use conclave_zookeeper::codec::Opcode;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpSocket, TcpStream},
    task::spawn_blocking,
};

use super::{
    Login, Member,
    clients::{Answer, RANGE, call_name, get, grpc, start_grpc},
    json_lines,
};

/// More than the limit for all responses.
const STALLED_BYTES: usize = 1_400_000;
const LIST_INSTANCES: &str = "/conclave.v1.Registry/ListInstances";

fn is_local(address: &Value) -> bool {
    address.as_str().is_some_and(|address| address.starts_with("127."))
}

fn instances_of_web() -> ListInstancesRequest {
    ListInstancesRequest { service: "web".to_owned(), ..Default::default() }
}

impl Member {
    fn counter(&self, name: &str, labels: &str, protocol: Protocol) -> Result<f64> {
        metric(
            self.server.client,
            &format!("conclave_admission_{name}_total{{{labels}protocol=\"{}\"}}", protocol.name()),
        )
    }

    /// Requires that a read gets the `expected` answer, one line in the audit log, and a count.
    async fn expect_recorded(&self, protocol: Protocol, login: &Login, expected: Answer) -> Result<()> {
        let is_served = expected == Answer::Served;
        let counted =
            || self.counter("requests", if is_served { "outcome=\"ok\"," } else { "outcome=\"denied\"," }, protocol);
        let audited = || -> Result<usize> {
            let log = std::fs::read_to_string(self.dir.path().join("audit"))?;
            ensure!(!log.contains(&login.token) && !log.contains(&login.pair));
            let calls = json_lines(&log).filter(|line| line["call"] == call_name(protocol) && is_local(&line["from"]));
            Ok(calls.filter(|line| (line["code"] == "OK" && line["user"] == "app") == is_served).count())
        };
        let counted_before = counted()?;
        let audited_before = audited()?;

        assert_eq!(self.read(protocol, login).await?, expected, "{protocol:?}");
        eventually(protocol.name(), async || {
            ensure!(counted()? > counted_before);
            ensure!(audited()? == audited_before + 1);
            Ok(())
        })
        .await
    }

    async fn expect_served_within_budget(&self, protocol: Protocol) -> Result<()> {
        let answer = self.read(protocol, &Login::default()).await?;
        ensure!(answer == Answer::Served, "{protocol:?}: {answer:?}");
        let has_waited = metric(self.server.client, "conclave_client_memory_bytes")? < STALLED_BYTES as f64;
        // A datagram needs no memory.
        ensure!(has_waited || protocol == Protocol::Dns, "{protocol:?} ignored the budget");
        Ok(())
    }

    async fn expect_in_slow_log(&self, protocol: Protocol) -> Result<()> {
        eventually(protocol.name(), async || {
            let log = self.log()?;
            let names_the_read = |line: Value| {
                line["response type"] == format!("/{}", call_name(protocol))
                    && line["protocol"] == protocol.name()
                    && line["user"] == "app"
                    && is_local(&line["remote"])
                    && line["response size"].as_u64() > Some(0)
            };
            ensure!(json_lines(&log).any(names_the_read), "{log}");
            ensure!(self.counter("slow_requests", "", protocol)? > 0.0);
            Ok(())
        })
        .await
    }
}

#[tokio::test]
async fn every_front_end_identifies_and_records_its_clients() -> Result<()> {
    let member =
        Member::start(&["--bcrypt-cost=4", "--audit-log-calls=all", "--warning-unary-request-duration=1ns"]).await?;
    let login = member.enable_auth("read").await?;
    for protocol in Protocol::ALL {
        member.expect_recorded(protocol, &login, Answer::Served).await?;
        // A stream is never slow.
        if protocol != Protocol::Xds {
            member.expect_in_slow_log(protocol).await?;
        }
    }

    // The first report starts the count.
    eventually("a row for each protocol", async || {
        try_join_all(Protocol::ALL.map(|protocol| member.read(protocol, &login))).await?;
        let top: Value =
            serde_json::from_str(&member.ctl("--user=root:pw top --clients --once --every=100ms -w json").await?)?;
        for protocol in Protocol::ALL {
            let is_client =
                |row: &&Value| row["protocol"] == protocol.name() && row["user"] == "app" && is_local(&row["address"]);
            let has_cost = |row: &Value| ["work", "reads", "sent"].iter().all(|name| row[name].as_f64() > Some(0.0));
            ensure!(
                top["clients"].as_array().into_iter().flatten().find(is_client).is_some_and(has_cost),
                "{protocol:?}: {top}"
            );
        }
        Ok(())
    })
    .await?;

    let wrong = Login { token: "wrong.1".to_owned(), pair: "app:wrong".to_owned() };
    for protocol in Protocol::ALL.into_iter().filter(|protocol| *protocol != Protocol::Dns) {
        member.expect_recorded(protocol, &wrong, Answer::Denied).await?;
    }
    member.ctl("--user=root:pw user delete app").await?;
    member.expect_recorded(Protocol::Dns, &wrong, Answer::Refused).await
}

/// Otherwise any machine would get a quick answer to a correct guess.
#[tokio::test]
async fn each_machine_logs_in_with_a_password_that_another_has_used() -> Result<()> {
    let member = Member::start(&[]).await?;
    let path = format!("/v1/catalog/services?token={}", member.enable_auth("read").await?.pair);
    for machine in ["127.0.0.2:0", "127.0.0.2:0", "127.0.0.3:0"] {
        let socket = TcpSocket::new_v4()?;
        socket.bind(machine.parse()?)?;
        let stream = socket.connect(member.ports.http).await?.into_std()?;
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        ensure!(send_request(stream, "GET", &path, &[], "")?.status == 200);
    }

    eventually("one login of each machine", async || {
        let audit = std::fs::read_to_string(member.dir.path().join("audit"))?;
        let logins = Vec::from_iter(json_lines(&audit).filter(|line| line["call"] == "etcdserverpb.Auth/Authenticate"));
        let machines = Vec::from_iter(logins.iter().filter_map(|line| line["from"].as_str()?.split(':').next()));
        ensure!(machines.ends_with(&["127.0.0.1", "127.0.0.2", "127.0.0.3"]), "{audit}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_rate_limits_every_front_end_but_no_sign_of_life() -> Result<()> {
    let member = Member::start(&["--bcrypt-cost=4", "--max-requests-per-user=1"]).await?;
    let lease = member.grpc().await?.lease.lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 }).await?.into_inner().id;
    let web = member.grpc().await?.registry.list_instances(instances_of_web()).await?.into_inner().instances.remove(0);
    member.ctl("quota set web/ --writes=1").await?;
    let login = member.enable_auth("readwrite").await?;

    // A request is charged once, although it makes a call of its own.
    member.ports.put("agent/service/register?token=app:pw", r#"{"Name":"db"}"#)?;

    let mut session = member.session(&login).await?;
    let check_id = "service:web".to_owned();
    let status = Health::Passing.into();
    let heartbeat =
        SetCheckRequest { service: web.service, id: web.id, node: web.node, check_id, status, output: String::new() };
    let renewal = LeaseKeepAliveRequest { id: lease };
    let client = member.server.client;
    for _ in 0..5 {
        session.succeed(&request::empty(Opcode::Ping)).await?;
        member.ports.put("agent/check/pass/service:web?token=app:pw", "")?;
        assert_eq!(grpc(client, "/conclave.v1.Registry/SetCheck", &heartbeat, &login).await?, Answer::Served);
        assert_eq!(grpc(client, "/etcdserverpb.Lease/LeaseKeepAlive", &renewal, &login).await?, Answer::Served);
    }

    for protocol in Protocol::ALL {
        assert_eq!(member.counter("rate_limited", "", protocol)?, 0.0, "{protocol:?}");
        let expected = match protocol {
            Protocol::ZooKeeper => Answer::Served,
            Protocol::Dns => Answer::Refused,
            _ => Answer::Limited,
        };
        eventually(protocol.name(), async || {
            ensure!(member.read(protocol, &login).await? == expected);
            ensure!(member.counter("rate_limited", "", protocol)? > 0.0);
            Ok(())
        })
        .await?;
    }
    assert_eq!(member.read(Protocol::Consul, &member.log_in("root")?).await?, Answer::Served);
    Ok(())
}

#[tokio::test]
async fn readers_of_every_front_end_wait_until_a_stalled_client_is_closed() -> Result<()> {
    let member = Member::start(&["--max-reply-bytes=1048576", "--max-txn-ops=300"]).await?;
    let login = Login::default();
    member.put("app/key", 100_000).await?;
    member.put("large", STALLED_BYTES).await?;
    member.put_endpoints("web", 300).await?;
    member.session(&login).await?.succeed(&request::set_data("/app", &vec![0; 100_000], -1)).await?;

    let mut stalled = start_grpc(member.server.client, RANGE, &get("large"), &login).await?;
    let list = instances_of_web();
    let (_, listed) = tokio::try_join!(
        try_join_all(Protocol::ALL.map(|protocol| member.expect_served_within_budget(protocol))),
        grpc(member.server.client, LIST_INSTANCES, &list, &login)
    )?;

    assert_eq!(listed, Answer::Served);
    ensure!(stalled.message().await.is_err());
    Ok(())
}

#[tokio::test]
async fn the_permission_on_all_services_grants_no_keys() -> Result<()> {
    let member = Member::start(&["--bcrypt-cost=4"]).await?;
    member.put("billing/secret", 1).await?;
    let login = member.enable_auth("read").await?;
    let client = member.server.client;
    let register = |body: Value| member.ports.call("PUT", "agent/service/register?token=app:pw", &body.to_string());

    assert_eq!(grpc(client, LIST_INSTANCES, &instances_of_web(), &login).await?, Answer::Served);
    assert_eq!(register(json!({ "Name": "db" }))?.status, 403);
    member.ctl("--user=root:pw role grant-permission app readwrite */ --prefix").await?;
    assert_eq!(register(json!({ "Name": "db" }))?.status, 200);
    ensure!(member.ports.get("catalog/services?token=app:pw")?["db"].is_array());

    for key in ["billing/secret", "web/web", "conclave/registry/web/web"] {
        let put = PutRequest { key: key.into(), ..Default::default() };
        assert_eq!(grpc(client, RANGE, &get(key), &login).await?, Answer::Denied, "{key}");
        assert_eq!(grpc(client, "/etcdserverpb.KV/Put", &put, &login).await?, Answer::Denied, "{key}");
    }

    // An instance with the name of an application's key gives no power over that key.
    let deregister = DeregisterRequest { service: "billing".to_owned(), id: "secret".to_owned(), node: String::new() };
    let outcome = grpc(client, "/conclave.v1.Registry/Deregister", &deregister, &login).await;
    assert_eq!(member.ctl("--user=root:pw get billing/secret --print-value-only").await?, "x\n", "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn a_range_that_contains_a_special_prefix_grants_only_its_own_services() -> Result<()> {
    let member = Member::start(&["--bcrypt-cost=4"]).await?;
    let login = member.enable_auth("read").await?;
    let put = |path: &str, body: &str| member.ports.call("PUT", &format!("{path}token=app:pw"), body);
    let drain_node = || put("agent/maintenance?enable=true&", "");

    member.ctl("--user=root:pw role grant-permission app readwrite ! a").await?;
    assert_eq!(put("agent/service/register?", r#"{"Name":"2fa"}"#)?.status, 200);
    assert_eq!(put("agent/service/register?", r#"{"Name":"db"}"#)?.status, 403);
    assert_eq!(drain_node()?.status, 403);

    member.ctl("--user=root:pw role revoke-permission app */ --prefix").await?;
    assert_eq!(grpc(member.server.client, LIST_INSTANCES, &instances_of_web(), &login).await?, Answer::Denied);
    ensure!(member.ports.get("catalog/services?token=app:pw")?["web"].is_null());

    member.ctl("--user=root:pw role grant-permission app readwrite _nodes/ --prefix").await?;
    assert_eq!(drain_node()?.status, 200);
    Ok(())
}

#[tokio::test]
async fn large_writes_wait_until_a_stalled_upload_is_closed() -> Result<()> {
    let member = Member::start(&["--max-incomplete-bytes=600000"]).await?;
    let mut stalled = TcpStream::connect(member.ports.http).await?;
    stalled.write_all(b"PUT /v1/kv/stalled HTTP/1.1\r\nHost: localhost\r\nContent-Length: 500001\r\n\r\n").await?;
    stalled.write_all(&vec![b'x'; 500_000]).await?;
    eventually("the upload", async || {
        ensure!(metric(member.server.client, "conclave_client_memory_bytes")? >= 500_000.0);
        Ok(())
    })
    .await?;

    let ports = member.ports;
    let client = member.server.client;
    let body = json!({ "key": "anNvbg==", "value": "x".repeat(100_000) }).to_string();
    let consul = spawn_blocking(move || ports.put("kv/healthy", &"x".repeat(100_000)).map(drop));
    let gateway = spawn_blocking(move || post(client, "/v3/kv/put", &[], &body)?.value());
    // The first can arrive in one piece, and the second exceeds its stream's window.
    tokio::try_join!(member.put("medium", 30_000), member.put("large", 1_400_000))?;
    consul.await??;
    ensure!(gateway.await??["header"].is_object());

    member.server.wait_for_log("closing a stalled client").await?;
    let culprit = stalled.local_addr()?.to_string();
    ensure!(json_lines(&member.server.log()).any(|line| line["remote"] == culprit && line["held-bytes"].is_number()));
    Ok(())
}

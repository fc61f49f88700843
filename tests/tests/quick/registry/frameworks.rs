//! The records of go-zero and Kitex under an exposed prefix.

use std::{
    net::{SocketAddr, UdpSocket},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_client::{Client, Code, Keys, Put, Record, registry::ServiceInstance};
use conclave_tests::{
    cluster::{Cluster, eventually},
    drop_in::Started,
    http1,
    process::{conclavectl, free_ports, run_to_end},
    raw_codec::RawCodec,
    zookeeper::{self, Session, request},
};
use futures::{StreamExt, stream};
use prost::encoding::string;

use super::{access::enable_auth, assert_rejected, start, start_with_consul, web};

const GO_ZERO_KEY: &str = "order.rpc/7587889340219512583";
const KITEX_KEY: &str = "kitex/registry-etcd/echo/192.0.2.2:8888";
const KITEX_RECORD: &str = r#"{"network":"tcp","address":"192.0.2.2:8888","weight":10,"tags":{"idc":"eu"}}"#;
const EXPOSE_GO_ZERO: &str = "service expose order.rpc --format=address";
const EXPOSE_KITEX: &str = "service expose echo --prefix=kitex/registry-etcd/echo/ --format=kitex";

/// Writes one instance of each framework, and returns their lease.
async fn register_both(client: &Client) -> Result<i64> {
    let lease = client.grant_lease(Duration::from_secs(3_600)).await?;
    let [go_zero, kitex] = [(GO_ZERO_KEY, "192.0.2.1:8080"), (KITEX_KEY, KITEX_RECORD)]
        .map(|(key, value)| Put::new(key, value).lease(lease));
    client.transaction().then(go_zero).then(kitex).commit().await?;
    Ok(lease)
}

fn command(cluster: &Cluster, line: &str) -> Result<Command> {
    let mut command = Command::new(conclavectl()?);
    command.args(["--endpoints", &cluster.members[0].url(), "--dial-timeout=30s", "--command-timeout=30s"]);
    // A variable such as `CONCLAVECTL_BIN` would cause a warning.
    command.args(line.split(' ')).env_clear();
    Ok(command)
}

/// Returns the standard output and the standard error of a command that must succeed.
fn ctl(cluster: &Cluster, line: &str) -> Result<(String, String)> {
    let output = run_to_end(command(cluster, line)?)?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok((output.stdout, output.stderr))
}

/// Returns the standard error of a command that must fail.
fn refusal(cluster: &Cluster, line: &str) -> Result<String> {
    let output = run_to_end(command(cluster, line)?)?;
    ensure!(!output.status.success(), "{line}: {output:?}");
    Ok(output.stderr)
}

/// Returns the IPv4 address of a service that has one instance.
fn resolve(dns: SocketAddr, service: &str) -> Result<Option<[u8; 4]>> {
    let mut query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0".to_vec();
    for label in service.split('.').chain(["service", "conclave", ""]) {
        query.push(label.len().try_into()?);
        query.extend(label.bytes());
    }
    query.extend(b"\0\x01\0\x01");

    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    socket.send_to(&query, dns)?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    let answer_count = response[7];
    Ok(response[..length].last_chunk().copied().filter(|_| answer_count == 1))
}

/// Returns the encoded endpoints of a service, in which an IP address is text.
async fn xds_endpoints(address: SocketAddr, service: &str) -> Result<String> {
    const PATH: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
    // These are the fields `resource_names` and `type_url` of a `DiscoveryRequest`.
    let mut request = Vec::new();
    string::encode(3, &service.to_owned(), &mut request);
    string::encode(4, &"type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment".to_owned(), &mut request);

    let channel = tonic::transport::Endpoint::new(format!("http://{address}"))?.connect().await?;
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await?;
    let requests = tonic::Request::new(stream::iter([Bytes::from(request)]).chain(stream::pending()));
    let mut responses = grpc.streaming(requests, PATH.parse()?, RawCodec).await?.into_inner();
    Ok(String::from_utf8_lossy(&responses.message().await?.context("no response")?).into_owned())
}

#[tokio::test]
async fn every_front_end_serves_a_framework_and_none_changes_its_keys() -> Result<()> {
    let (xds, _) = free_ports()?;
    let (cluster, client, ports) =
        start_with_consul(1, &[&format!("--listen-xds-urls=http://{xds}"), "--enable-http-sd"]).await?;
    let lease = register_both(&client).await?;
    assert_eq!(client.registry().services().await?, [], "no format is guessed");
    for line in [EXPOSE_GO_ZERO, EXPOSE_KITEX] {
        let (out, warnings) = ctl(&cluster, line)?;
        ensure!(out.starts_with("Serving 1 key under") && warnings.is_empty(), "{out}{warnings}");
    }
    let before = client.list(&Keys::prefix("")).await?.kvs;

    for (service, id, last_byte, port, line) in [
        ("order.rpc", "7587889340219512583", 1, 8080, "192.0.2.1:8080 weight=1 id=7587889340219512583\n"),
        ("echo", "192.0.2.2:8888", 2, 8888, "192.0.2.2:8888 weight=10 idc=eu\n"),
    ] {
        let host = format!("192.0.2.{last_byte}");
        assert!(ctl(&cluster, "service list")?.0.contains(&format!("{service} passing=1")));
        assert_eq!(ctl(&cluster, &format!("service list {service}"))?, (line.to_owned(), String::new()));
        assert!(ctl(&cluster, &format!("service health {service}"))?.0.starts_with(&format!("{host}:{port} passing")));
        assert_eq!(resolve(ports[0].dns, service)?, Some([192, 0, 2, last_byte]));
        assert_eq!(ports[0].get(&format!("health/service/{service}?passing"))?[0]["Service"]["Port"], port);
        let (_, targets) = http1::get(cluster.members[0].client, &format!("/sd/prometheus?service={service}"))?;
        assert!(targets.contains(&format!("{host}:{port}")), "{targets}");
        assert!(xds_endpoints(xds, service).await?.contains(&host));

        for action in ["deregister", "maintenance", "heartbeat"] {
            let error = refusal(&cluster, &format!("service {action} {service} {id}"))?;
            assert!(error.contains("a framework's own record"), "{action}: {error}");
        }
        for path in [format!("deregister/{id}"), format!("maintenance/{id}?enable=true")] {
            assert_eq!(ports[0].call("PUT", &format!("agent/service/{path}"), "")?.status, 404, "{path}");
        }
        ports[0].put("catalog/deregister", &format!(r#"{{"Node":"{host}"}}"#))?;
    }
    let same_key = ServiceInstance { service: "order.rpc".into(), ..web("7587889340219512583", []) };
    assert_rejected(client.registry().register(same_key).await, Code::FailedPrecondition, "holds other data");
    assert_eq!(client.list(&Keys::prefix("")).await?.kvs, before);

    // The catalog follows the keys from now on.
    client.revoke_lease(lease).await?;
    assert_eq!(client.registry().services().await?, []);
    assert_eq!(resolve(ports[0].dns, "order.rpc")?, None);
    register_both(&client).await?;
    assert_eq!(client.registry().services().await?.len(), 2);
    ctl(&cluster, "service expose echo --remove")?;
    client.put(GO_ZERO_KEY, "no longer an address").await?;
    assert_eq!(client.registry().services().await?, []);
    Ok(())
}

#[tokio::test]
async fn expose_says_why_it_skips_keys() -> Result<()> {
    let (cluster, client) = start(1, &["--registry-max-instances=3"]).await?;
    register_both(&client).await?;
    let expect = |line: &str, summary: &str, warning: &str| {
        let (out, warnings) = ctl(&cluster, line)?;
        ensure!(out.contains(summary) && warnings.contains(warning), "{line}: {out}{warnings}");
        Ok(())
    };

    expect("service list order.rpc", "", "--format with `service expose`")?;
    expect("service health order.rpc", "", "no instance of order.rpc")?;
    expect(
        "service expose order.rpc",
        "0 keys under order.rpc/ as the service order.rpc; skipped 1.",
        "--format=address",
    )?;
    expect("service expose echo --prefix=kitex/registry-etcd/echo --format=address", "skipped 1", "--format=kitex")?;
    expect("service expose echo --prefix=kitex/registry-etcd/ --format=kitex", "skipped 1", "has a slash")?;
    expect("service expose echo --prefix=mistyped/ --format=kitex", "skipped 0", "no key begins with mistyped/")?;
    assert_eq!(client.registry().services().await?, []);
    assert!(refusal(&cluster, "service expose apps/order --format=address")?.contains("not a service name"));
    assert!(refusal(&cluster, "service expose users --format=kratos")?.contains("address, kitex"));

    // A managed instance's record is beside the framework's, under a key that is not its ID.
    client
        .registry()
        .register(ServiceInstance { service: "order.rpc".into(), node: "n".into(), ..web("a", []) })
        .await?;
    client.put("order.rpc/settings", "timeout=5").await?;
    let skipped = "skipped 1 key, such as order.rpc/settings, because the value is not a bare HOST:PORT";
    expect(EXPOSE_GO_ZERO, "Serving 2 keys", skipped)?;
    expect(&format!("{EXPOSE_GO_ZERO} -w json"), r#""served":2"#, skipped)?;
    assert_eq!(ctl(&cluster, "service list order.rpc")?.0.lines().count(), 2);
    Started::new(command(&cluster, "service watch order.rpc")?)?.until("`service list` shows them")?;

    client.put("echo/192.0.2.2:8888", Record::new("192.0.2.9:1").encode()).await?;
    expect(EXPOSE_KITEX, "skipped 1", "has the same ID")?;
    client.put("late/1", "192.0.2.3:1").await?;
    expect("service expose late --format=address", "skipped 1", "--registry-max-instances")
}

#[tokio::test]
async fn expose_drops_a_format_only_after_a_removal() -> Result<()> {
    let (cluster, client) = start(1, &[]).await?;
    register_both(&client).await?;
    ctl(&cluster, EXPOSE_GO_ZERO)?;

    for line in ["service expose order.rpc", "service expose order.rpc --prefix=other/"] {
        let error = refusal(&cluster, line)?;
        assert!(error.contains("add --format=address") && error.contains("order.rpc --remove"), "{error}");
    }
    assert_eq!(client.registry().instances("order.rpc").await?.len(), 1);

    for flags in ["--format=kitex", "--remove", "--prefix=first/", "--prefix=second/"] {
        ctl(&cluster, &format!("service expose order.rpc {flags}"))?;
    }
    Ok(())
}

#[tokio::test]
async fn the_list_of_locks_omits_the_instances_of_an_exposed_framework() -> Result<()> {
    let (cluster, client) = start(1, &["--bcrypt-cost=4"]).await?;
    let lease = client.grant_lease(Duration::from_secs(3_600)).await?;
    for name in ["order.rpc", "order.rpc/nested", "jobs"] {
        client.transaction().then(Put::new(format!("{name}/{lease}"), "192.0.2.1:8080").lease(lease)).commit().await?;
    }
    ctl(&cluster, EXPOSE_GO_ZERO)?;
    ctl(&cluster, "service expose jobs")?;

    let (listed, _) = ctl(&cluster, "locks -w json")?;
    let has = |name: &str| listed.contains(&format!(r#""name":"{name}""#));
    assert!(!has("order.rpc") && has("order.rpc/nested") && has("jobs"), "{listed}");
    assert!(ctl(&cluster, "locks order.rpc")?.0.contains("192.0.2.1:8080"));

    // This user may not read the exposures.
    enable_auth(&cluster, &client, &["jobs/"]).await?;
    let (listed, _) = eventually("a login", async || ctl(&cluster, "--user=app:secret locks")).await?;
    assert!(listed.contains("jobs"), "{listed}");
    Ok(())
}

#[tokio::test]
async fn a_service_is_listed_with_its_exposed_prefix_for_its_own_user() -> Result<()> {
    let (cluster, client) = start(1, &["--bcrypt-cost=4"]).await?;
    register_both(&client).await?;
    client.put("web/a", Record::new("a:1").encode()).await?;
    client.put("/apps/web/b", Record::new("b:1").encode()).await?;
    ctl(&cluster, "service expose web --prefix=/apps/web/")?;
    ctl(&cluster, EXPOSE_KITEX)?;
    enable_auth(&cluster, &client, &["web/", "echo/", "order.rpc/"]).await?;

    let listed = eventually("a login", async || ctl(&cluster, "--user=app:secret service list web")).await?;
    assert_eq!(listed, ("a:1 weight=1 id=a\nb:1 weight=1 id=b\n".to_owned(), String::new()));
    assert!(ctl(&cluster, "--user=app:secret service list echo")?.0.starts_with("192.0.2.2:8888"));
    assert!(refusal(&cluster, &format!("--user=app:secret {EXPOSE_GO_ZERO}"))?.contains("permission denied"));
    Ok(())
}

#[tokio::test]
async fn an_empty_answer_says_that_it_omits_znodes() -> Result<()> {
    let (cluster, addresses) = zookeeper::start_cluster(1, &[]).await?;
    assert!(!ctl(&cluster, "service list billing")?.1.contains("ZooKeeper"));

    Session::open(addresses[0]).await?.succeed(&request::create("/services", b"", 0)).await?;
    for line in ["list", "list billing", "health billing", "expose billing --prefix=/services/billing"] {
        let (_, note) = ctl(&cluster, &format!("service {line}"))?;
        assert!(note.contains("zookeeper ls"), "{line}: {note}");
    }
    Ok(())
}

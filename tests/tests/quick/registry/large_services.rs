//! The front ends merge the rapid changes of a large service, and stay correct.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_client::{Client, registry::ServiceInstance};
use conclave_tests::{
    cluster::eventually,
    consul::{Ports, Reply, address_query},
    process::{free_ports, succeed},
    raw_codec::RawCodec,
};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use serde_json::json;

use super::{REGISTER, access::enable_auth, passing_ttl, start_with_consul, web};

const INSTANCES: u32 = 5_000;
/// The time for which the changes of so many instances are merged.
const INTERVAL: Duration = Duration::from_millis(500);
const CHANGES: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Message)]
struct DiscoveryRequest {
    #[prost(string, repeated, tag = "3")]
    resource_names: Vec<String>,
}

/// Adds `count` plain records to the service `web`, on hosts from 127.1.0.0 on.
async fn fill(client: &Client, count: u32) -> Result<()> {
    let puts = stream::iter(0..count).map(|n| {
        let address = format!("{}:80", Ipv4Addr::from_bits(0x7f01_0000 + n));
        client.put(format!("web/{address}"), json!({ "Op": 0, "Addr": address }).to_string())
    });
    puts.buffer_unordered(64).try_collect::<Vec<_>>().await?;
    // Waits until the catalog is current.
    client.registry().services().await?;
    Ok(())
}

/// Registers an instance that has the tag `new` and the state `warning`.
fn deploy(ports: Ports, number: usize) -> Result<()> {
    let instance = json!({
        "Name": "web",
        "ID": format!("new-{number}"),
        "Address": format!("127.2.0.{number}"),
        "Port": 80,
        "Tags": ["new"],
        "Weights": { "Passing": 1, "Warning": 1 },
        "Check": { "TTL": "1h", "Status": "warning" },
    });
    ports.put(REGISTER, &instance.to_string())
}

fn entry_count(reply: &Reply) -> Result<usize> {
    Ok(reply.json()?.as_array().context("no list")?.len())
}

/// Repeats a blocking query until it lists all new instances. Returns the number of replies.
fn follow(ports: Ports, route: &str) -> Result<u128> {
    let mut index = 0;
    for replies in 1..=2 * CHANGES as u128 {
        let reply = ports.call("GET", &format!("{route}&index={index}"), "")?.ok()?;
        ensure!(reply.index > index, "{route}: index {} follows {index}", reply.index);
        index = reply.index;
        if entry_count(&reply)? == CHANGES {
            return Ok(replies);
        }
    }
    anyhow::bail!("{route} never listed all instances")
}

async fn subscribe(xds: SocketAddr) -> Result<tonic::Streaming<Bytes>> {
    let channel = tonic::transport::Endpoint::new(format!("http://{xds}"))?.connect().await?;
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await?;

    let request = Bytes::from(DiscoveryRequest { resource_names: vec!["web".into()] }.encode_to_vec());
    let requests = tonic::Request::new(stream::iter([request]).chain(stream::pending()));
    let path = "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints".parse()?;
    Ok(grpc.streaming(requests, path, RawCodec).await?.into_inner())
}

#[tokio::test]
async fn blocking_queries_get_a_few_lists_for_many_changes() -> Result<()> {
    let (_cluster, client, ports) = start_with_consul(1, &[]).await?;
    let ports = ports[0];
    fill(&client, INSTANCES).await?;

    // These replies are short, so a watcher could keep up with every change.
    let began = Instant::now();
    let routes = ["health/service/web?tag=new", "catalog/service/web?tag=new", "health/state/warning?stale"];
    let watchers = routes.map(|route| (route, thread::spawn(move || follow(ports, route))));
    (1..=CHANGES).try_for_each(|number| deploy(ports, number))?;

    for (route, watcher) in watchers {
        let replies = watcher.join().ok().context("the watcher panicked")??;
        // A list of all services can also be built once for a query that arrives just after an interval.
        let intervals = began.elapsed().as_millis() / INTERVAL.as_millis() + 3;
        assert!(replies <= 2 * intervals, "{route}: {replies} replies in {intervals} intervals");
    }
    Ok(())
}

#[tokio::test]
async fn a_query_of_a_changing_service_includes_every_acknowledged_write() -> Result<()> {
    let (_cluster, client, ports) = start_with_consul(1, &[]).await?;
    let ports = ports[0];
    fill(&client, INSTANCES).await?;

    let mut index = 1;
    for (number, options) in (1..).zip(["wait=1m", "wait=1ms", "index=0"].repeat(3)) {
        deploy(ports, 2 * number - 1)?;
        deploy(ports, 2 * number)?;
        let reply = ports.call("GET", &format!("health/service/web?tag=new&index={index}&{options}"), "")?.ok()?;
        assert_eq!(entry_count(&reply)?, 2 * number, "{options}");
        index = reply.index;
    }
    Ok(())
}

#[tokio::test]
async fn xds_and_dns_reach_the_last_of_many_changes() -> Result<()> {
    let (xds, _) = free_ports()?;
    let (_cluster, client, ports) = start_with_consul(1, &[&format!("--listen-xds-urls=http://{xds}")]).await?;
    let ports = ports[0];
    fill(&client, INSTANCES).await?;

    let began = Instant::now();
    let mut stream = subscribe(xds).await?;
    let deployment = thread::spawn(move || (1..=CHANGES).try_for_each(|number| deploy(ports, number)));
    let mut responses = 0;
    loop {
        let response = tokio::time::timeout(TIMEOUT, stream.message()).await??.context("the stream ended")?;
        responses += 1;
        if String::from_utf8_lossy(&response).matches("127.2.0.").count() == CHANGES {
            break;
        }
    }
    let intervals = began.elapsed().as_millis() / INTERVAL.as_millis() + 3;
    assert!(responses <= intervals, "{responses} responses in {intervals} intervals");
    deployment.join().ok().context("the deployment panicked")??;

    // The second of these changes is held back, and no later one releases it.
    client.registry().register(web("first", [])).await?;
    client.registry().register(ServiceInstance { host: "::1".into(), ..web("second", []) }).await?;
    let mut query = address_query("web");
    let type_at = query.len() - 3;
    // The record type AAAA.
    query[type_at] = 28;
    eventually("the IPv6 address", async || {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.send_to(&query, ports.dns)?;
        let mut response = [0; 512];
        socket.recv(&mut response)?;
        let answer_count = response[7];
        ensure!(answer_count == 1, "{answer_count} answers");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_checks_of_a_large_service_run() -> Result<()> {
    let (_cluster, client, ports) = start_with_consul(1, &[]).await?;
    let registry = client.registry();
    let registrations = stream::iter(0..400).map(|n| registry.register(web(&n.to_string(), [passing_ttl(1_000)])));
    registrations.buffer_unordered(16).try_collect::<Vec<_>>().await?;

    eventually("expired checks", async || {
        let expired = entry_count(&ports[0].call("GET", "health/state/critical", "")?)?;
        ensure!(expired == 400, "{expired} have expired");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn shared_lists_follow_each_callers_nodes_and_filter() -> Result<()> {
    let (cluster, client, ports) = start_with_consul(1, &["--bcrypt-cost=4"]).await?;
    fill(&client, 300).await?;
    enable_auth(&cluster, &client, &[]).await?;

    let grant = async |user: &str, nodes: &str| {
        let rules = format!("service \"web\" {{ policy = \"read\" }}\nnode_prefix \"{nodes}\" {{ policy = \"read\" }}");
        fs::write(cluster.dir().join("rules.hcl"), rules)?;
        let line = format!("--user=root:secret consul token create {user} --rules=rules.hcl");
        anyhow::Ok(succeed(cluster.conclavectl(0, &line)?).await?.trim().to_owned())
    };
    let count = |token: &str, options: &str| {
        entry_count(&ports[0].call("GET", &format!("health/service/web?token={token}&{options}"), "")?.ok()?)
    };
    let tokens = [grant("a", "127.1.0.").await?, grant("b", "127.1.1.").await?, grant("c", "127.").await?];
    for (token, expected) in tokens.iter().zip([[256, 1], [44, 0], [300, 1]]) {
        assert_eq!([count(token, "")?, count(token, "filter=Service.Address==%22127.1.0.7%22")?], expected);
    }

    grant("a", "other").await?;
    assert_eq!(count(&tokens[0], "")?, 0);
    Ok(())
}

//! Envoy follows thousands of services and their protocols over xDS, and a member logs the requests that it refuses.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_client::{Client, Code, Options, registry::ServiceInstance};
use conclave_tests::{
    cluster::{Cluster, eventually},
    drop_in::Started,
    http1,
    http2::{Connection, DATA, END_HEADERS, HEADERS, headers},
    process::{Kind, free_ports, metric, root, script},
    raw_codec::RawCodec,
};
use conclave_wire::etcdserverpb::StatusRequest;
use futures::{StreamExt, TryStreamExt, channel::mpsc, stream};
use prost::Message;

const ADS: &str = "StreamAggregatedResources";
const CLUSTERS: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
const LISTENERS: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
/// The size of Envoy's description of itself, which it repeats in every request.
const NODE_BYTES: usize = 61_000;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Message)]
struct DiscoveryRequest {
    #[prost(bytes, tag = "2")]
    node: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    resource_names: Vec<String>,
    #[prost(string, tag = "4")]
    type_url: String,
}

#[derive(Message)]
struct DiscoveryResponse {
    #[prost(message, repeated, tag = "2")]
    resources: Vec<AnyResource>,
}

#[derive(Message)]
struct AnyResource {
    #[prost(message, required, tag = "2")]
    value: Resource,
}

#[derive(Message)]
struct Resource {
    #[prost(string, tag = "1")]
    name: String,
}

/// A stream whose requests are as large as Envoy's.
struct Subscriber {
    requests: mpsc::UnboundedSender<Bytes>,
    responses: tonic::Streaming<Bytes>,
}

impl Subscriber {
    fn request(&self, type_url: &str, names: &[String]) -> Result<()> {
        let request =
            DiscoveryRequest { node: vec![0; NODE_BYTES], resource_names: names.to_vec(), type_url: type_url.into() };
        Ok(self.requests.unbounded_send(request.encode_to_vec().into())?)
    }

    async fn response(&mut self) -> Result<Bytes> {
        tokio::time::timeout(TIMEOUT, self.responses.message()).await??.context("the stream ended")
    }

    /// Returns the names of the resources in the next response.
    async fn names(&mut self) -> Result<Vec<String>> {
        let response = DiscoveryResponse::decode(self.response().await?)?;
        Ok(response.resources.into_iter().map(|resource| resource.value.name).collect())
    }

    async fn refusal(&mut self) -> Result<Code> {
        Ok(self.response().await.err().context("the request was served")?.downcast::<tonic::Status>()?.code())
    }
}

struct Member {
    cluster: Cluster,
    client: Client,
    xds: SocketAddr,
}

impl Member {
    async fn start(flags: &[&str], services: &[String]) -> Result<Self> {
        let (xds, _) = free_ports()?;
        let flags = flags.iter().map(ToString::to_string).chain([format!("--listen-xds-urls=http://{xds}")]);
        let cluster = Cluster::unproxied(Kind::Conclave, 1, flags.collect())?;
        cluster.wait_for_feature_level(conclave_state::state::LEVEL).await?;
        let client = Options::new(cluster.urls()).deadline(TIMEOUT).connect().await?;
        let member = Self { cluster, client, xds };

        let registrations = stream::iter(services).map(|name| member.register(name, "127.0.0.1"));
        registrations.buffer_unordered(64).try_collect::<()>().await?;
        // Waits until the catalog is current.
        member.client.registry().services().await?;
        Ok(member)
    }

    /// Registers a service's only instance, or moves it to `host`.
    async fn register(&self, service: &str, host: &str) -> Result<()> {
        let instance = ServiceInstance {
            service: service.into(),
            id: "a".into(),
            host: host.into(),
            port: 80,
            ..Default::default()
        };
        self.client.registry().register(instance).await?;
        Ok(())
    }

    async fn call(&self, method: &str) -> Result<Subscriber> {
        let channel = tonic::transport::Endpoint::new(format!("http://{}", self.xds))?.connect().await?;
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await?;

        let path = format!("/envoy.service.discovery.v3.AggregatedDiscoveryService/{method}").parse()?;
        let (requests, receiver) = mpsc::unbounded();
        let responses = grpc.streaming(tonic::Request::new(receiver), path, RawCodec).await?.into_inner();
        Ok(Subscriber { requests, responses })
    }

    async fn wait_for_logged_refusal(&self, reason: &str) -> Result<()> {
        eventually(reason, async || {
            let log = self.cluster.server(0)?.log();
            let parts = ["refused an xDS request", "from", reason];
            ensure!(log.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{log}");
            Ok(())
        })
        .await
    }

    async fn wait_for_client_memory(&self, expected: std::ops::Range<f64>) -> Result<()> {
        eventually("expected use of memory", async || {
            let bytes = metric(self.cluster.server(0)?.client, "conclave_client_memory_bytes")?;
            ensure!(expected.contains(&bytes), "{bytes} is not in {expected:?}");
            Ok(())
        })
        .await
    }
}

fn service_names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("payments-gateway-eu-{n:04}")).collect()
}

/// Starts Envoy with the manual's configuration, in which the one member stands for all three.
fn start_envoy(xds: SocketAddr, admin: SocketAddr, listener: SocketAddr) -> Result<Started> {
    let address = |at: SocketAddr| format!("{{address: {}, port_value: {}}}", at.ip(), at.port());
    let page = fs::read_to_string(root().join("docs/discovery/xds.md"))?;
    let example = page.split("```").find_map(|block| block.strip_prefix("yaml\n")).context("no example")?;

    let mut bootstrap = example.replace("{address: 127.0.0.1, port_value: 10000}", &address(listener));
    for member in 1..=3 {
        bootstrap = bootstrap.replace(&format!("{{address: 10.0.0.{member}, port_value: 18000}}"), &address(xds));
    }
    ensure!(!bootstrap.contains("10.0.0."), "the example has other addresses:\n{bootstrap}");
    bootstrap += &format!("admin: {{address: {{socket_address: {}}}}}", address(admin));

    let mut command = Command::new(script("scripts/setup.sh", &["envoy"])?);
    // Hot restart would share a socket with any other Envoy on this machine.
    command.args(["--disable-hot-restart", "--config-yaml", &bootstrap]);
    Started::new(command)
}

/// Waits until Envoy has exactly these services, each with one instance on `host`.
async fn wait_for_endpoints(admin: SocketAddr, services: &[String], host: &str) -> Result<()> {
    let expected: BTreeSet<_> = services.iter().map(|name| format!("{name}::{host}:80")).collect();
    eventually("endpoints in Envoy", async || {
        let (_, clusters) = http1::get(admin, "/clusters")?;
        let healthy = clusters.lines().filter_map(|line| line.strip_suffix("::health_flags::healthy"));
        let found: BTreeSet<_> = healthy.filter(|line| !line.starts_with("xds::")).map(str::to_owned).collect();
        ensure!(found == expected, "{} of {} are expected", found.intersection(&expected).count(), found.len());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn envoy_follows_two_thousand_services_across_a_restart() -> Result<()> {
    let services = service_names(2_001);
    let mut member = Member::start(&[], &services[1..]).await?;
    let (admin, listener) = free_ports()?;
    let mut envoy = start_envoy(member.xds, admin, listener)?;
    envoy.until("all clusters initialized")?;
    wait_for_endpoints(admin, &services[1..], "127.0.0.1").await?;

    // Every instance moves, and one service is new.
    let moves = stream::iter(&services).map(|name| member.register(name, "127.0.0.2"));
    moves.buffer_unordered(64).try_collect::<()>().await?;
    wait_for_endpoints(admin, &services, "127.0.0.2").await?;
    let log = member.cluster.server(0)?.log();
    assert!(!log.contains("refused an xDS") && !log.contains("xDS client rejected"), "{log}");

    member.cluster.kill(0)?;
    member.cluster.start_member(0).await?;
    member.cluster.run_conclavectl(0, &["service", "deregister", &services[0], "a"])?;
    wait_for_endpoints(admin, &services[1..], "127.0.0.2").await
}

#[tokio::test]
async fn envoy_carries_grpc_while_all_instances_have_the_label() -> Result<()> {
    let member = Member::start(&[], &[]).await?;
    // The member's own client port serves both gRPC and HTTP/1.1.
    let port = member.cluster.server(0)?.client.port();
    let register = |host: &str, label: &str| {
        let address = format!("{host}:{port}");
        member.cluster.run_conclavectl(0, &["service", "register", "web", &address, "--detach", "--label", label])
    };
    let (admin, listener) = free_ports()?;
    let call = async || -> Result<()> {
        let mut client = conclave_tests::client::Client::connect(&format!("http://{listener}")).await?;
        Ok(client.maintenance.status(StatusRequest {}).await.map(drop)?)
    };
    let carries_only_http1 = async || -> Result<()> {
        ensure!(http1::get(listener, "/version")?.0 == 200, "the request failed");
        ensure!(call().await.is_err(), "gRPC works");
        Ok(())
    };

    register("127.0.0.1", "protocol=http")?;
    let envoy = start_envoy(member.xds, admin, listener)?;
    eventually("HTTP/1.1", carries_only_http1).await?;

    register("127.0.0.1", "protocol=grpc")?;
    eventually("gRPC", call).await?;

    // xDS leaves a host name out of the endpoints, so requests still reach only the first instance.
    register("unlabelled.test", "version=2")?;
    eventually("HTTP/1.1 again", carries_only_http1).await?;
    assert!(!envoy.log().contains("initial fetch timed out"), "{}", envoy.log());
    Ok(())
}

#[tokio::test]
async fn a_wildcard_offers_only_as_many_clusters_as_a_request_can_name() -> Result<()> {
    let services = service_names(4_001);
    let member = Member::start(&[], &services[1..]).await?;
    let mut subscriber = member.call(ADS).await?;
    subscriber.request(CLUSTERS, &[])?;
    assert_eq!(subscriber.names().await?, services[1..]);
    subscriber.request(ENDPOINTS, &services[1..])?;
    assert_eq!(subscriber.names().await?, services[1..]);

    // One more service displaces none, although it sorts first, and the others are still updated.
    member.register(&services[0], "127.0.0.1").await?;
    member.wait_for_logged_refusal(&services[0]).await?;
    member.register(&services[4_000], "127.0.0.2").await?;
    assert_eq!(subscriber.names().await?, services[4_000..]);

    member.cluster.run_conclavectl(0, &["service", "deregister", &services[4_000], "a"])?;
    assert_eq!(subscriber.names().await?, services[..4_000]);
    Ok(())
}

#[tokio::test]
async fn each_refused_xds_request_is_logged() -> Result<()> {
    let member = Member::start(&[], &[]).await?;
    for (type_url, names, code, reason) in [
        (ENDPOINTS, service_names(4_097), Some(Code::InvalidArgument), "more than 4096 resource names"),
        (ENDPOINTS, vec!["a".repeat(2 << 20)], Some(Code::ResourceExhausted), "larger than max"),
        ("", Vec::new(), Some(Code::InvalidArgument), "type_url is required"),
        ("Secret", Vec::new(), None, "unsupported resource type Secret"),
        (LISTENERS, Vec::new(), None, "wildcard subscription to listeners"),
    ] {
        let mut subscriber = member.call(ADS).await?;
        subscriber.request(type_url, &names)?;
        if let Some(code) = code {
            assert_eq!(subscriber.refusal().await?, code, "{reason}");
        }
        member.wait_for_logged_refusal(reason).await?;
    }

    assert!(member.call("DeltaAggregatedResources").await.is_err());
    member.wait_for_logged_refusal("DeltaAggregatedResources").await
}

#[tokio::test]
async fn xds_requests_and_subscriptions_count_against_the_memory_budget() -> Result<()> {
    let member = Member::start(&["--max-client-memory-bytes=16000000"], &[]).await?;
    // A message that announces 1 MiB, and never arrives.
    let mut connection = Connection::open(member.xds)?;
    let path = format!("/envoy.service.discovery.v3.AggregatedDiscoveryService/{ADS}");
    connection.send(HEADERS, END_HEADERS, 1, &headers(&path))?;
    connection.send(DATA, 0, 1, &[0, 0, 0x10, 0, 0])?;
    member.wait_for_client_memory(1e6..2e6).await?;
    drop(connection);

    let longest_names: Vec<_> = (0..4_096).map(|n| format!("{n:0320}")).collect();
    let mut first = member.call(ADS).await?;
    first.request(ENDPOINTS, &longest_names)?;
    assert_eq!([first.names().await?, first.names().await?].concat(), longest_names);

    let mut second = member.call(ADS).await?;
    second.request(ENDPOINTS, &longest_names)?;
    assert_eq!(second.refusal().await?, Code::ResourceExhausted);
    member.wait_for_logged_refusal("--max-client-memory-bytes").await?;

    first.request(ENDPOINTS, &[])?;
    member.wait_for_client_memory(0.0..1.0).await
}

#[tokio::test]
async fn an_xds_stream_merges_rapid_changes() -> Result<()> {
    let services = service_names(1);
    let member = Member::start(&[], &services).await?;
    let mut subscriber = member.call(ADS).await?;
    subscriber.request(ENDPOINTS, &services)?;
    subscriber.response().await?;

    let began = Instant::now();
    for n in 2..=100 {
        member.register(&services[0], &format!("127.0.0.{n}")).await?;
    }
    let mut responses = 1;
    while !subscriber.response().await?.escape_ascii().to_string().contains("127.0.0.100") {
        responses += 1;
    }

    // The first and the last interval may be partial.
    let intervals = began.elapsed().as_millis() / 100 + 2;
    assert!(responses <= intervals, "{responses} responses in {intervals} intervals");
    Ok(())
}

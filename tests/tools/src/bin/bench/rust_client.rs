//! The Rust program behind [`LoadProgram`](super::load_program::LoadProgram): applications and watchers on the client
//! library, and minimal readers of the other protocols.

use std::{
    collections::BTreeMap,
    future::pending,
    io::{Read, Write},
    net::SocketAddr,
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use conclave_client::{Channel, ChannelOptions, Client, Discovery, Record, Registration, Session, SessionOptions};
use conclave_tests::{
    client::{Endpoint, TIMEOUT, connect_tcp},
    consul,
    delay::delay,
    http1,
    raw_codec::RawCodec,
};
use prost::Message;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::task::JoinSet;

use super::{cpu, deployment::SERVICE, load_program::Counters};

const INSTANCES_PER_SERVICE: u32 = 10;
/// Sessions that began together would also be renewed together, which is cheaper.
const START_PERIOD: Duration = Duration::from_millis(20_000 / 3);
const DNS_TTL: Duration = Duration::from_secs(1);
const CONSOLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

static INSTANCES: AtomicUsize = AtomicUsize::new(0);
static UPDATES: AtomicUsize = AtomicUsize::new(0);
static LOST_LOCKS: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Job {
    Applications,
    Instances,
    Changes,
    Channel,
    Xds,
    Consul,
    Dns,
    Console,
}

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    #[arg(long)]
    job: Job,
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long, default_value_t = INSTANCES_PER_SERVICE, value_parser = clap::value_parser!(u32).range(1..))]
    size: u32,
    /// The client's certificate, beside its key. Any member's certificate is accepted.
    #[arg(long)]
    cert: Option<PathBuf>,
}

impl Options {
    fn address(&self, number: usize) -> Result<SocketAddr> {
        let endpoint = &self.endpoints[number % self.endpoints.len()];
        Ok(endpoint.split_once("://").map_or(endpoint.as_str(), |(_, address)| address).parse()?)
    }

    async fn connect(&self, number: usize) -> Result<Client> {
        let address = self.address(number)?.to_string();
        let endpoint = Endpoint { is_tls: self.cert.is_some(), address, login: None, certificate: self.cert.clone() };
        endpoint.library_client().await
    }
}

/// Runs until the input ends.
pub(super) async fn run(options: &Options) -> Result<()> {
    let address = options.address(0)?;
    let discover = async || anyhow::Ok(Discovery::begin(&options.connect(0).await?, SERVICE).await?);
    if !matches!(options.job, Job::Applications | Job::Channel) {
        answer(|| INSTANCES.load(Relaxed));
    }

    match options.job {
        Job::Applications => run_applications(options).await,
        Job::Instances => follow_instances(discover().await?).await,
        Job::Changes => follow_changes(discover().await?).await,
        Job::Channel => {
            let service = discover().await?;
            let _channel = Channel::new(&service, ChannelOptions::default())?;
            // A channel does not show its instances.
            answer(move || service.instances().0.len());
            pending().await
        }
        Job::Xds => follow_xds(address).await,
        Job::Consul => follow_consul(address),
        Job::Dns => poll(DNS_TTL, || query_dns(address)).await,
        Job::Console => poll(CONSOLE_POLL_INTERVAL, || load_console_page(address)).await,
    }
}

/// Reports now and for each line of input, on a thread whose CPU time is left out. Ends the process with the input.
fn answer(instances: impl Fn() -> usize + Send + 'static) {
    let report = move || {
        let counters = Counters {
            cpu_us: cpu::process_us()? - cpu::thread_us()?,
            instances: instances() as f64,
            updates: UPDATES.load(Relaxed) as f64,
            lost: LOST_LOCKS.load(Relaxed) as f64,
            ..Counters::default()
        };
        println!("{}", serde_json::to_string(&counters)?);
        anyhow::Ok(())
    };
    thread::spawn(move || {
        let outcome = report().and_then(|()| std::io::stdin().lines().try_for_each(|_| report()));
        std::process::exit(outcome.inspect_err(|error| eprintln!("{error:#}")).is_err().into())
    });
}

fn record_update(instances: usize) {
    INSTANCES.store(instances, Relaxed);
    UPDATES.fetch_add(1, Relaxed);
}

async fn run_applications(options: &Options) -> Result<()> {
    let mut applications = JoinSet::new();
    let mut ticks = tokio::time::interval(START_PERIOD / options.size);
    for number in 0..options.size {
        ticks.tick().await;
        let client = options.connect(number as usize).await?;
        let service = format!("service-{}", number / INSTANCES_PER_SERVICE);
        let address = format!("app-{number}.test:80");

        let registration = Registration::begin(&client, &service, Record::new(&address)).await?;
        let session = Session::begin(&client, SessionOptions::default()).await?;
        let lock = session.mutex(format!("locks/{address}")).lock().await?;
        applications.spawn(follow_instances(Discovery::begin(&client, &service).await?));
        tokio::spawn(async move {
            lock.unprotected().await;
            LOST_LOCKS.fetch_add(1, Relaxed);
            drop(registration);
        });
    }

    answer(|| 0);
    applications.join_next().await.context("there is an application")??
}

async fn follow_instances(service: Discovery) -> Result<()> {
    let mut listener = service.subscribe();
    loop {
        record_update(service.instances().0.len());
        listener.next().await?;
    }
}

async fn follow_changes(service: Discovery) -> Result<()> {
    let mut watcher = service.changes();
    let mut known = BTreeMap::new();
    loop {
        let changes = watcher.next().await?;
        known.extend(changes.updated.into_iter().map(|instance| (instance.id, instance.record)));
        for id in &changes.removed {
            known.remove(id);
        }
        record_update(known.len());
    }
}

#[derive(Message)]
struct DiscoveryRequest {
    #[prost(string, repeated, tag = "3")]
    resource_names: Vec<String>,
}

/// A response, a resource, its endpoints and each of their localities all have their contents in this field.
#[derive(Message)]
struct XdsLayer {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    contents: Vec<Bytes>,
}

async fn follow_xds(address: SocketAddr) -> Result<()> {
    const PATH: &str = "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints";
    const LAYERS: usize = 4;
    let request = Bytes::from(DiscoveryRequest { resource_names: vec![SERVICE.to_owned()] }.encode_to_vec());
    let (requests, mut queued) = tokio::sync::mpsc::channel(1);
    requests.send(request.clone()).await?;

    let channel = tonic::transport::Endpoint::new(format!("http://{address}"))?.connect().await?;
    let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await?;
    let outgoing = tonic::Request::new(futures::stream::poll_fn(move |context| queued.poll_recv(context)));
    let mut responses = grpc.streaming(outgoing, PATH.parse()?, RawCodec).await?.into_inner();
    while let Some(response) = responses.message().await? {
        let mut parts = vec![response];
        for _ in 0..LAYERS {
            let layers = parts.into_iter().map(XdsLayer::decode).collect::<Result<Vec<_>, _>>()?;
            parts = layers.into_iter().flat_map(|layer| layer.contents).collect();
        }
        record_update(parts.len());
        // A client acknowledges each response by repeating its subscription.
        requests.send(request.clone()).await?;
    }
    bail!("the xDS stream has ended")
}

fn follow_consul(address: SocketAddr) -> Result<()> {
    let mut connection = consul::Connection::open(address)?;
    let mut index = 0;
    loop {
        let path = format!("health/service/{SERVICE}?passing&index={index}");
        let reply = connection.send("GET", &path, "")?.receive()?.ok()?;
        record_update(serde_json::from_str::<Vec<IgnoredAny>>(&reply.body)?.len());
        index = reply.index;
    }
}

async fn poll(interval: Duration, count_instances: impl Fn() -> Result<usize>) -> Result<()> {
    loop {
        record_update(count_instances()?);
        delay(interval, "the client polls").await;
    }
}

/// Requests the largest answer, which is that of SRV records over TCP.
fn query_dns(address: SocketAddr) -> Result<usize> {
    const SRV: u8 = 33;
    let mut query = consul::address_query(SERVICE);
    let type_offset = query.len() - 3;
    query[type_offset] = SRV;

    let mut stream = connect_tcp(address, TIMEOUT)?;
    stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes()[..], &query[..]].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response)?;

    let answers = response.get(6..8).context("the DNS response has no header")?;
    Ok(u16::from_be_bytes(answers.try_into()?).into())
}

/// Makes the call of `console/src/pages/services/instances.js`.
fn load_console_page(address: SocketAddr) -> Result<usize> {
    let headers = [("Host", "localhost"), ("X-Conclave-Console", "1"), ("Content-Type", "application/json")];
    let request = json!({ "service": SERVICE, "limit": 50, "serializable": true });
    let response = http1::post(address, "/ui/api/ListInstances", &headers, &request.to_string())?;
    ensure!(response.status == 200, "the console's call failed: {}", response.status_line);
    Ok(response.value()?["instances"].as_array().map_or(0, Vec::len))
}

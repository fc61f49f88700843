//! Applications and watchers on the client library, and minimal readers of the other protocols.

use std::{
    collections::BTreeMap,
    fs,
    future::pending,
    net::SocketAddr,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use conclave_client::{Bytes, Channel, ChannelOptions, Discovery, Record, Registration, Session, SessionOptions};
use prost::Message;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
};
use tonic_prost::ProstCodec;

use crate::{
    Job, Options, SERVICE,
    consul::{dns_answers, dns_query, index_of},
    http::{Connection, text},
};

const INSTANCES_PER_SERVICE: usize = 10;
/// Sessions that began together would also be renewed together, which is cheaper.
const START_PERIOD: Duration = Duration::from_millis(20_000 / 3);
const DNS_TTL: Duration = Duration::from_secs(1);
const CONSOLE_POLL_INTERVAL: Duration = Duration::from_secs(2);

static INSTANCES: AtomicUsize = AtomicUsize::new(0);
static UPDATES: AtomicUsize = AtomicUsize::new(0);
static LOST_LOCKS: AtomicUsize = AtomicUsize::new(0);

/// Runs until the input ends.
pub(crate) async fn run(options: &Options) -> Result<()> {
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
        Job::Consul => follow_consul(address).await,
        Job::Dns => poll(DNS_TTL, async || query_dns(address).await).await,
        Job::Console => poll(CONSOLE_POLL_INTERVAL, async || load_console_page(address).await).await,
        Job::Calls | Job::JsonCalls | Job::ConsulCalls => bail!("this job watches nothing"),
    }
}

/// Reports now and for each line of input, on a thread whose CPU time is left out. Ends the process with the input.
fn answer(instances: impl Fn() -> usize + Send + 'static) {
    let report = move || {
        let threads = fs::read_dir("/proc/self/task")?.map(|task| cpu_us(&task?.path()));
        let cpu_us = threads.sum::<Result<f64>>()? - cpu_us(Path::new("/proc/thread-self"))?;
        let [updates, lost] = [&UPDATES, &LOST_LOCKS].map(|counter| counter.load(Relaxed));
        println!("{}", json!({ "cpu_us": cpu_us, "instances": instances(), "updates": updates, "lost": lost }));
        anyhow::Ok(())
    };
    thread::spawn(move || {
        let outcome = report().and_then(|()| std::io::stdin().lines().try_for_each(|_| report()));
        std::process::exit(outcome.inspect_err(|error| eprintln!("{error:#}")).is_err().into())
    });
}

fn cpu_us(thread: &Path) -> Result<f64> {
    let counts = fs::read_to_string(thread.join("schedstat"))?;
    Ok(counts.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e3)
}

fn record_update(instances: usize) {
    INSTANCES.store(instances, Relaxed);
    UPDATES.fetch_add(1, Relaxed);
}

async fn run_applications(options: &Options) -> Result<()> {
    let mut applications = JoinSet::new();
    let mut ticks = tokio::time::interval(START_PERIOD / u32::try_from(options.size.max(1))?);
    for number in 0..options.size {
        ticks.tick().await;
        let client = options.connect(number).await?;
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

#[derive(Clone, Message)]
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
    let request = DiscoveryRequest { resource_names: vec![SERVICE.to_owned()] };
    let (requests, mut queued) = tokio::sync::mpsc::channel(1);
    requests.send(request.clone()).await?;

    let channel = tonic::transport::Endpoint::new(format!("http://{address}"))?.connect().await?;
    let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await?;
    let outgoing = tonic::Request::new(futures::stream::poll_fn(move |context| queued.poll_recv(context)));
    let mut responses =
        grpc.streaming(outgoing, PATH.parse()?, ProstCodec::<_, XdsLayer>::default()).await?.into_inner();
    while let Some(response) = responses.message().await? {
        let mut parts = response.contents;
        for _ in 1..LAYERS {
            let layers = parts.into_iter().map(XdsLayer::decode).collect::<Result<Vec<_>, _>>()?;
            parts = layers.into_iter().flat_map(|layer| layer.contents).collect();
        }
        record_update(parts.len());
        // A client acknowledges each response by repeating its subscription.
        requests.send(request.clone()).await?;
    }
    bail!("the xDS stream has ended")
}

async fn follow_consul(address: SocketAddr) -> Result<()> {
    let mut connection = Connection::open(address).await?;
    let mut index = 0;
    loop {
        let path = format!("/v1/health/service/{SERVICE}?passing&index={index}");
        let response = connection.send("GET", &path, "").await?;
        index = index_of(&response)?;
        record_update(serde_json::from_str::<Vec<IgnoredAny>>(&text(response).await?)?.len());
    }
}

async fn poll(interval: Duration, count_instances: impl AsyncFn() -> Result<usize>) -> Result<()> {
    let mut ticks = tokio::time::interval(interval);
    loop {
        ticks.tick().await;
        record_update(count_instances().await?);
    }
}

/// Requests the largest answer, which is that of SRV records over TCP.
async fn query_dns(address: SocketAddr) -> Result<usize> {
    const SRV: u8 = 33;
    let query = dns_query(SERVICE, SRV);
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes()[..], &query[..]].concat()).await?;

    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    dns_answers(&response)
}

/// Makes the call of `console/src/pages/services/instances.js`.
async fn load_console_page(address: SocketAddr) -> Result<usize> {
    let mut connection = Connection::open(address).await?;
    connection.headers.extend([("X-Conclave-Console", "1"), ("Content-Type", "application/json")]);
    let request = json!({ "service": SERVICE, "limit": 50, "serializable": true });
    let page: Value = serde_json::from_str(&connection.call("POST", "/ui/api/ListInstances", request).await?)?;
    Ok(page["instances"].as_array().map_or(0, Vec::len))
}

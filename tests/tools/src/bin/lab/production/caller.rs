//! A program outside Kubernetes that keeps sending HTTP requests. It never retries or reuses a connection.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    task::JoinSet,
};

const INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(3);
/// After a second, TCP sends its SYN again, which would hide a short outage.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
/// An outage ends when no request fails for this long, so a dead endpoint beside a live one prolongs it.
const RECOVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) enum Destination {
    Address(SocketAddr),
    /// Conclave's DNS at `server` is asked before each request.
    Name {
        server: SocketAddr,
        service: &'static str,
        port: u16,
    },
}

impl Destination {
    pub(super) fn request(self) -> Result<()> {
        let address = match self {
            Self::Address(address) => address,
            Self::Name { server, service, port } => SocketAddr::new(resolve(server, service).context("DNS")?, port),
        };
        get(address).with_context(|| address.to_string())
    }
}

fn get(address: SocketAddr) -> Result<()> {
    let mut connection = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;

    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.0 200"), "the response is {response:?}");
    Ok(())
}

/// Returns the first IPv4 address of `SERVICE.service.conclave`.
fn resolve(server: SocketAddr, service: &str) -> Result<IpAddr> {
    const HEADER: [u8; 12] = [0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    const TYPE_AND_CLASS: [u8; 4] = [0, 1, 0, 1];
    let length = [u8::try_from(service.len())?];
    let query = [&HEADER[..], &length, service.as_bytes(), b"\x07service\x08conclave\x00", &TYPE_AND_CLASS].concat();

    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(&query, server)?;
    let mut response = [0; 512];
    socket.recv(&mut response)?;

    // After its name, a record has its type, class, TTL, length and address.
    let record =
        response[query.len()..].windows(14).find(|bytes| bytes[..4] == TYPE_AND_CLASS && bytes[8..10] == [0, 4]);
    Ok(<[u8; 4]>::try_from(&record.context("the answer has no address")?[10..])?.into())
}

/// When a request was sent, and its outcome.
type Request = (Instant, Result<()>);

/// It has its own thread, because a scenario's commands block. Dropping it ends the requests.
pub(super) struct Caller {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Vec<Request>>,
}

pub(super) struct Report {
    pub(super) requests: usize,
    pub(super) errors: Vec<anyhow::Error>,
    pub(super) outages: Vec<Duration>,
}

impl Caller {
    pub(super) fn start(destination: Destination) -> Self {
        let (stop, stopped) = oneshot::channel();
        Self { stop, thread: thread::spawn(move || call(destination, stopped)) }
    }

    pub(super) fn finish(self) -> Result<Report> {
        drop(self.stop);
        let mut requests = self.thread.join().ok().context("the caller panicked")?;
        requests.sort_by_key(|(sent_at, _)| *sent_at);

        let count = requests.len();
        let (_, last) = requests.last().context("no request was sent")?;
        ensure!(last.is_ok(), "the last request failed: {last:?}");

        let (failed_at, errors): (Vec<_>, _) =
            requests.into_iter().filter_map(|(sent_at, outcome)| Some((sent_at, outcome.err()?))).unzip();
        let outages = failed_at
            .chunk_by(|earlier, later| *later - *earlier < RECOVERY)
            .map(|failures| failures[failures.len() - 1] - failures[0] + INTERVAL)
            .collect();
        Ok(Report { requests: count, errors, outages })
    }
}

/// Requests overlap, so that one that hangs does not hide the end of an outage.
#[tokio::main(flavor = "current_thread")]
async fn call(destination: Destination, mut stopped: oneshot::Receiver<()>) -> Vec<Request> {
    let mut requests = JoinSet::new();
    let mut ticker = tokio::time::interval(INTERVAL);
    while stopped.try_recv() == Err(TryRecvError::Empty) {
        ticker.tick().await;
        requests.spawn_blocking(move || (Instant::now(), destination.request()));
    }
    requests.join_all().await
}

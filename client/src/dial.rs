//! One connection to one endpoint.

mod activity;
mod coalesce;
mod greeting;
pub(crate) mod lookup;

use std::{
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tonic::{
    codegen::{Service, http::Uri},
    transport::{self, Channel},
};

use crate::endpoint::{Address, Encryption, Endpoint};
pub(crate) use activity::Activity;
use activity::{Greeting, RecordingSocket};
use coalesce::CoalescingSocket;

/// The head start of each attempt to connect over the next one.
pub(crate) const STAGGER: Duration = Duration::from_millis(200);

/// Large enough that big responses do not stall on window updates.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;

/// How connections are made.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// Trusted CAs and client certificate, for TLS endpoints.
    pub tls: Option<Arc<ClientConfig>>,
    /// The limit for connecting, not counting the lookup of a name.
    pub dial_timeout: Duration,
    /// Ping interval and timeout.
    pub keepalive: (Duration, Duration),
}

impl Default for TransportOptions {
    fn default() -> Self {
        Self {
            tls: None,
            dial_timeout: Duration::from_secs(2),
            // etcd treats much more frequent pings as abuse.
            keepalive: (Duration::from_secs(10), Duration::from_secs(3)),
        }
    }
}

/// Why no connection to an endpoint can be attempted.
#[derive(Debug, thiserror::Error)]
enum UnusableEndpoint {
    #[error("the endpoint requires TLS, but no certificates are configured")]
    NoCertificates,
    #[error("invalid address")]
    InvalidAddress,
    #[error(transparent)]
    Transport(#[from] transport::Error),
}

impl TransportOptions {
    /// Connects to `target`.
    ///
    /// # Errors
    /// Returns a description of the failure.
    pub async fn dial(&self, target: &Endpoint) -> Result<Channel, String> {
        let (endpoint, connector) = self.configure(target).map_err(|error| error.to_string())?;
        endpoint.connect_with_connector(connector).await.map_err(|error| root_cause(&error))
    }

    /// Connects to a member. A relay or the kernel may accept connections for one that is gone, so only the greeting
    /// shows that it is there.
    pub(crate) async fn dial_member(&self, target: &Endpoint) -> Result<(Channel, Arc<Activity>, Greeting), String> {
        let (endpoint, mut connector) = self.configure(target).map_err(|error| error.to_string())?;
        let (activity, greeting) = Activity::new();
        connector.activity = Some(Arc::clone(&activity));

        let channel = endpoint.connect_with_connector(connector).await.map_err(|error| root_cause(&error))?;
        Ok((channel, activity, greeting))
    }

    /// Returns a channel that connects on first use and reconnects after failures.
    ///
    /// # Errors
    /// Fails if the address is invalid, or TLS is required but not configured.
    pub fn dial_lazy(&self, target: &Endpoint) -> Result<Channel, String> {
        let (endpoint, connector) = self.configure(target).map_err(|error| error.to_string())?;
        Ok(endpoint.connect_with_connector_lazy(connector))
    }

    fn configure(&self, target: &Endpoint) -> Result<(transport::Endpoint, Connector), UnusableEndpoint> {
        let tls = match target.tls {
            Encryption::Never => None,
            Encryption::Always | Encryption::IfConfigured => self.tls.clone(),
        };
        if tls.is_none() && target.tls == Encryption::Always {
            return Err(UnusableEndpoint::NoCertificates);
        }

        let scheme = if tls.is_some() { "https" } else { "http" };
        let origin: Uri =
            format!("{scheme}://{}", target.authority()).parse().map_err(|_| UnusableEndpoint::InvalidAddress)?;
        let (ping_interval, ping_timeout) = self.keepalive;
        // The connector handles TLS, so the transport uses plain `http`. Requests carry the real scheme, from `origin`.
        let endpoint = transport::Endpoint::from_shared(format!("http://{}", target.authority()))?
            .origin(origin)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(ping_interval)
            .keep_alive_timeout(ping_timeout);
        Ok((endpoint, Connector { target: target.clone(), tls, dial_timeout: self.dial_timeout, activity: None }))
    }
}

/// Describes why a call failed. The message of a broken connection omits the cause, such as a TLS alert.
pub(crate) fn failure_cause(status: &tonic::Status) -> String {
    std::error::Error::source(status).map_or_else(|| status.message().to_owned(), root_cause)
}

/// Describes the root cause of an error.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    match cause.downcast_ref::<io::Error>() {
        Some(io) => match io.kind() {
            io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
            io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof => "connection closed".to_owned(),
            _ => io.to_string(),
        },
        None => cause.to_string(),
    }
}

/// Opens sockets for tonic. It always connects to `target`, and ignores the URI that tonic passes.
#[derive(Clone)]
struct Connector {
    target: Endpoint,
    tls: Option<Arc<ClientConfig>>,
    dial_timeout: Duration,
    activity: Option<Arc<Activity>>,
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, io::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), io::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect().await.map(TokioIo::new) })
    }
}

impl Connector {
    async fn connect(self) -> io::Result<Box<dyn Socket>> {
        let addresses = match &self.target.place {
            Address::Tcp { host, port } => lookup::addresses(host, *port).await?,
            Address::Unix(_) => Vec::new(),
        };
        let too_slow = |_| io::Error::other(format!("no connection within {:?}", self.dial_timeout));
        let socket = timeout(self.dial_timeout, self.open_socket(addresses)).await.map_err(too_slow)??;

        // A connection to anything but a member may run on the application's runtime, whose turns can be long.
        let Some(activity) = self.activity else { return Ok(socket) };
        Ok(Box::new(CoalescingSocket::new(RecordingSocket { socket, activity, was_full: false })))
    }

    async fn open_socket(&self, addresses: Vec<SocketAddr>) -> io::Result<Box<dyn Socket>> {
        let plain: Box<dyn Socket> = match &self.target.place {
            Address::Tcp { .. } => Box::new(connect_to_any(addresses).await?),
            Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
        };
        let Some(tls) = self.tls.clone() else { return Ok(plain) };
        let name = ServerName::try_from(self.target.server_name()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(tls).connect(name, plain).await?;
        Ok(Box::new(stream))
    }
}

fn minimize_delays(stream: &TcpStream) -> io::Result<()> {
    // HTTP/2 can put a heartbeat or a probe ahead of a large request only until the kernel has taken that request.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    {
        const MAX_UNSENT_BYTES: u32 = 32 << 10;
        // Some sandboxes lack this option, and the connection works without it.
        let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
    }
    stream.set_nodelay(true)
}

/// Returns the first connection that succeeds. Tries the next address after [`STAGGER`], or when one fails.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut untried = addresses.into_iter();
    let mut attempts = JoinSet::new();
    let mut failure = io::Error::other("the name has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        let Ok(ended) = timeout(STAGGER, attempts.join_next()).await else { continue };
        match ended.transpose()? {
            Some(Ok(stream)) => return minimize_delays(&stream).map(|()| stream),
            // A refusal says more than the lack of a route, which is common for IPv6.
            Some(Err(_)) if failure.kind() == io::ErrorKind::ConnectionRefused => {}
            Some(Err(error)) => failure = error,
            None => return Err(failure),
        }
    }
}

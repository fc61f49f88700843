//! One connection to one endpoint.

use std::{
    future::Future,
    io,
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
};
use tokio_rustls::TlsConnector;
use tonic::{
    codegen::{Service, http::Uri},
    transport::{self, Channel},
};

use crate::endpoint::{Address, Encryption, Endpoint};

/// Large enough that big responses do not stall on window updates.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;

/// How connections are made.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// Trusted CAs and client certificate, for TLS endpoints.
    pub tls: Option<Arc<ClientConfig>>,
    pub dial_timeout: Duration,
    /// Ping interval and timeout.
    pub keepalive: (Duration, Duration),
}

impl Default for TransportOptions {
    fn default() -> Self {
        Self {
            tls: None,
            dial_timeout: Duration::from_secs(2),
            // gRPC servers treat more frequent pings as abuse.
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
        match tokio::time::timeout(self.dial_timeout, endpoint.connect_with_connector(connector)).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => Err(root_cause(&error)),
            Err(_) => Err(format!("no connection within {:?}", self.dial_timeout)),
        }
    }

    /// Returns a channel that connects on first use and reconnects after failures.
    ///
    /// # Errors
    /// Fails if the address is invalid, or TLS is required but not configured.
    pub fn dial_lazy(&self, target: &Endpoint) -> Result<Channel, String> {
        let (endpoint, connector) = self.configure(target).map_err(|error| error.to_string())?;
        Ok(endpoint.connect_timeout(self.dial_timeout).connect_with_connector_lazy(connector))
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
        Ok((endpoint, Connector { target: target.clone(), tls }))
    }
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
struct Connector {
    target: Endpoint,
    tls: Option<Arc<ClientConfig>>,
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
        let target = self.target.clone();
        let tls = self.tls.clone();
        Box::pin(async move { open_socket(&target, tls).await.map(TokioIo::new) })
    }
}

async fn open_socket(target: &Endpoint, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Socket>> {
    let plain: Box<dyn Socket> = match &target.place {
        Address::Tcp { host, port } => {
            let stream = TcpStream::connect((host.as_str(), *port)).await?;
            stream.set_nodelay(true)?;
            Box::new(stream)
        }
        Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
    };
    let Some(tls) = tls else { return Ok(plain) };
    let name = ServerName::try_from(target.server_name()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(tls).connect(name, plain).await?;
    Ok(Box::new(stream))
}

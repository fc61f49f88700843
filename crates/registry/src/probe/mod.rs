//! A single HTTP, TCP or gRPC probe of an instance.
//!
//! # Invariants
//!
//! - A probe resolves its target once, and connects only to an address that the [`Guard`] permitted.
//! - It follows no redirects, ends at its timeout, and reports no text that the target sent.

mod guard;
mod http;

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use conclave_net::{
    tls::{self, TlsFlags, TrustPolicy},
    unary,
};
use conclave_wire::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use rustls::{ClientConfig, pki_types::ServerName};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, lookup_host},
    time::{Instant, timeout},
};
use tokio_rustls::TlsConnector;

use crate::{Host, model::Pairs};

pub use guard::{Guard, Targets};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Probe {
    /// A URL that must respond with a 2xx status. `tls` applies to `https` URLs.
    Http { url: Box<str>, head: bool, headers: Pairs, tls: Tls },
    /// `HOST:PORT`, which must accept a connection.
    Tcp { address: Box<str> },
    /// `HOST:PORT` or `HOST:PORT/SERVICE`, whose `grpc.health.v1.Health` must report `SERVING`.
    Grpc { target: Box<str>, tls: Option<Tls> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tls {
    /// Require a certificate from a CA that the system trusts.
    Verify,
    SkipVerify,
}

/// The result of a probe, with the reason unless it passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Warned(String),
    Failed(String),
    /// The target's machine did not respond at all, so the fault may be this member's.
    Unreachable(String),
}

impl Outcome {
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Passed => None,
            Self::Warned(reason) | Self::Failed(reason) | Self::Unreachable(reason) => Some(reason),
        }
    }
}

trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

impl Probe {
    pub(crate) fn protocol(&self) -> &'static str {
        match self {
            Self::Http { .. } => "http",
            Self::Tcp { .. } => "tcp",
            Self::Grpc { .. } => "grpc",
        }
    }

    pub(crate) fn text_bytes(&self) -> usize {
        match self {
            Self::Http { url, headers, .. } => {
                url.len()
                    + size_of_val(&**headers)
                    + headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
            }
            Self::Tcp { address: target } | Self::Grpc { target, .. } => target.len(),
        }
    }

    /// Returns the `HOST:PORT` to connect to.
    ///
    /// # Errors
    /// Fails if the URL is invalid.
    pub fn address(&self) -> Result<String, String> {
        match self {
            Self::Http { url, .. } => Ok(http::Target::parse(url)?.address),
            Self::Tcp { address } => Ok(address.to_string()),
            Self::Grpc { target, .. } => Ok(split_grpc_target(target).0.to_owned()),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        if let Self::Http { url, head, headers, .. } = self {
            let target = http::Target::parse(url)?;
            if target.has_credentials() {
                return Err("a check's URL must not contain credentials; use an Authorization header".to_owned());
            }
            target.request(*head, headers)?;
        }
        let address = self.address()?;
        match Host::parse_with_port(&address) {
            Some((_, 1..)) => Ok(()),
            _ => Err(format!("the check's target {address:?} is not of the form HOST:PORT")),
        }
    }

    pub async fn run(&self, guard: &Guard<'_>, time_limit: Duration) -> Outcome {
        let started = Instant::now();
        let timed_out = || format!("no response within {} ms", time_limit.as_millis());
        let address = match self.address() {
            Ok(address) => address,
            Err(reason) => return Outcome::Failed(reason),
        };
        let stream = match timeout(time_limit, connect(&address, guard)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(outcome)) => return outcome,
            Err(_) => return Outcome::Unreachable(timed_out()),
        };
        let exchanged = timeout(time_limit.saturating_sub(started.elapsed()), self.exchange(&address, stream)).await;
        exchanged.unwrap_or_else(|_| Err(timed_out())).unwrap_or_else(Outcome::Failed)
    }

    async fn exchange(&self, address: &str, stream: TcpStream) -> Result<Outcome, String> {
        match self {
            Self::Tcp { .. } => Ok(Outcome::Passed),
            Self::Http { url, head, headers, tls } => {
                let target = http::Target::parse(url)?;
                let stream = secure(stream, address, target.is_https.then_some(*tls), b"http/1.1").await?;
                http::exchange(stream, &target.request(*head, headers)?).await
            }
            Self::Grpc { target, tls } => {
                let server = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
                grpc(secure(stream, address, *tls, b"h2").await?, &server, split_grpc_target(target).1).await
            }
        }
    }
}

fn split_grpc_target(target: &str) -> (&str, &str) {
    target.split_once('/').unwrap_or((target, ""))
}

async fn connect(address: &str, guard: &Guard<'_>) -> Result<TcpStream, Outcome> {
    let found = lookup_host(address).await.map_err(|error| Outcome::Unreachable(format!("{address}: {error}")))?;
    let mut failure = None;
    for address in found {
        if let Err(reason) = guard.permit(address).await {
            failure.get_or_insert(Outcome::Failed(reason));
            continue;
        }
        failure = Some(match TcpStream::connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Outcome::Failed(format!("{address}: {error}"))
            }
            Err(error) => Outcome::Unreachable(format!("{address}: {error}")),
        });
    }
    Err(failure.unwrap_or_else(|| Outcome::Failed(format!("{address} has no IP address"))))
}

/// Starts TLS if `tls` is set. A probe never presents the member's certificate.
async fn secure(
    stream: TcpStream,
    address: &str,
    tls: Option<Tls>,
    alpn: &[u8],
) -> Result<Box<dyn Connection>, String> {
    static VERIFYING: OnceLock<Result<ClientConfig, String>> = OnceLock::new();
    let build = |trust| tls::client_config(&TlsFlags::default(), &trust, None);
    let mut config = match tls {
        None => return Ok(Box::new(stream)),
        Some(Tls::Verify) => VERIFYING.get_or_init(|| build(TrustPolicy::System)).clone()?,
        Some(Tls::SkipVerify) => build(TrustPolicy::Any)?,
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    let name = Host::parse_with_port(address).and_then(|(host, _)| ServerName::try_from(host.to_string()).ok());
    let name = name.ok_or_else(|| format!("{address} is not a valid TLS server name"))?;
    match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) => {
                "TLS certificate is untrusted, expired or for another host".to_owned()
            }
            _ => "TLS handshake failed".to_owned(),
        }),
    }
}

async fn grpc(stream: Box<dyn Connection>, server: &str, service: &str) -> Result<Outcome, String> {
    let (request, path) = (HealthCheckRequest { service: service.to_owned() }, "/grpc.health.v1.Health/Check");
    let response = unary::call(async { Ok(stream) }, Duration::MAX, server, "", path, &request).await;
    // The target's own message follows the colon.
    let response: HealthCheckResponse =
        response.map_err(|error| format!("gRPC call failed: {}", error.split(':').next().unwrap_or_default()))?;
    match response.status() {
        ServingStatus::Serving => Ok(Outcome::Passed),
        other => Err(format!("gRPC health status {}", other.as_str_name())),
    }
}

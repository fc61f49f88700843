//! A single HTTP, TCP, gRPC or HTTP/2 ping probe of an instance.
//!
//! # Invariants
//!
//! - A probe resolves its target once, and connects only to an address that the [`Guard`] permitted. The same holds for
//!   each redirect.
//! - It ends at its timeout, and reports no text that the target sent.

mod definition;
mod dial;
mod error;
mod guard;
mod http;
mod local;
mod tolerant;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use conclave_net::{
    reload::Live,
    tls::{self, TlsError, TlsFlags, TrustPolicy},
    unary,
};
use conclave_wire::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use rustls::{
    AlertDescription::{HandshakeFailure, ProtocolVersion},
    ClientConfig,
    pki_types::ServerName,
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{Instant, timeout_at},
};
use tokio_rustls::TlsConnector;

use crate::{
    Health, Host,
    model::{Pairs, is_default},
};
use error::ExchangeError;

pub use definition::Definition;
pub use error::{InvalidCheck, InvalidTargets};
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
    /// `HOST:PORT`, which must acknowledge an HTTP/2 ping.
    H2Ping { address: Box<str>, tls: Option<Tls> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tls {
    /// Require a certificate from a CA that the member trusts.
    Verify,
    SkipVerify,
}

/// The less common settings of a probe. Changing them keeps the check's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeOptions {
    /// An HTTP method other than GET and HEAD, or empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub method: Box<str>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub body: Box<str>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub disable_redirects: bool,
    /// The host that the check named before it was pointed at the instance's machine, such as `localhost`, or empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local_name: Box<str>,
    /// The name that the target's certificate must have, if not its host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub server_name: Box<str>,
    /// Makes a TCP probe complete a TLS handshake.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tcp_tls: Option<Tls>,
}

impl ProbeOptions {
    pub(crate) fn method(&self, head: bool) -> &str {
        match &*self.method {
            "" if head => "HEAD",
            "" => "GET",
            other => other,
        }
    }

    pub(crate) fn text_bytes(&self) -> usize {
        self.method.len() + self.body.len() + self.local_name.len() + self.server_name.len()
    }
}

/// The result of a probe, with the reason unless it passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Warned(String),
    Failed(String),
    /// The connection was refused, broke or stayed silent. A firewall or this member's settings can cause that too.
    Unanswered(String),
    /// The target's machine did not respond at all, so the fault may be this member's.
    Unreachable(String),
}

impl Outcome {
    pub(crate) fn throttled() -> Self {
        Self::Warned("HTTP status 429".to_owned())
    }

    #[must_use]
    pub fn health(&self) -> Health {
        match self {
            Self::Passed => Health::Passing,
            Self::Warned(_) => Health::Warning,
            Self::Failed(_) | Self::Unanswered(_) | Self::Unreachable(_) => Health::Critical,
        }
    }

    /// Whether another member could get a better result.
    #[must_use]
    pub fn may_be_local(&self) -> bool {
        matches!(self, Self::Unanswered(_) | Self::Unreachable(_))
    }

    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Passed => None,
            Self::Warned(reason) | Self::Failed(reason) | Self::Unanswered(reason) | Self::Unreachable(reason) => {
                Some(reason)
            }
        }
    }
}

impl From<InvalidCheck> for Outcome {
    fn from(error: InvalidCheck) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<ExchangeError> for Outcome {
    fn from(error: ExchangeError) -> Self {
        Self::Unanswered(error.to_string())
    }
}

trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

impl Probe {
    #[must_use]
    pub fn protocol(&self) -> &'static str {
        match self {
            Self::Http { .. } => "http",
            Self::Tcp { .. } => "tcp",
            Self::Grpc { .. } => "grpc",
            Self::H2Ping { .. } => "h2ping",
        }
    }

    pub(crate) fn text_bytes(&self) -> usize {
        match self {
            Self::Http { url, headers, .. } => {
                url.len()
                    + size_of_val(&**headers)
                    + headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
            }
            Self::Tcp { address: target } | Self::H2Ping { address: target, .. } | Self::Grpc { target, .. } => {
                target.len()
            }
        }
    }

    /// Returns the `HOST:PORT` to connect to.
    ///
    /// # Errors
    /// Fails if the URL is invalid.
    pub fn address(&self) -> Result<String, InvalidCheck> {
        match self {
            Self::Http { url, .. } => Ok(http::address(&http::parse_url(url)?)),
            Self::Tcp { address } | Self::H2Ping { address, .. } => Ok(address.to_string()),
            Self::Grpc { target, .. } => Ok(split_grpc_target(target).0.to_owned()),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), InvalidCheck> {
        if let Self::Http { headers, .. } = self {
            http::header_map(headers)?;
        }
        let address = self.address()?;
        match Host::parse_with_port(&address) {
            Some((_, 1..)) => Ok(()),
            _ => Err(InvalidCheck::Target(address)),
        }
    }

    pub(crate) async fn run(&self, options: &ProbeOptions, guard: &Guard<'_>, time_limit: Duration) -> Outcome {
        self.exchange(&Attempt::new(options, guard, time_limit)).await.err().unwrap_or(Outcome::Passed)
    }

    /// Returns every outcome other than `Passed` as an error.
    async fn exchange(&self, attempt: &Attempt<'_>) -> Result<(), Outcome> {
        let local_name = &attempt.options.local_name;
        match self {
            Self::Tcp { address } => attempt.open(address, local_name, attempt.options.tcp_tls, None).await.map(drop),
            Self::Http { url, head, headers, tls } => http::probe(attempt, url, *head, headers, *tls).await,
            Self::H2Ping { address, tls } => {
                let stream = attempt.open(address, local_name, *tls, Some("h2")).await?;
                attempt.in_time(async { ping(stream).await.ok_or(ExchangeError::Ping) }).await
            }
            Self::Grpc { target, tls } => {
                let (address, service) = split_grpc_target(target);
                let server = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
                let stream = attempt.open(address, local_name, *tls, Some("h2")).await?;
                match attempt.in_time(grpc(stream, &server, service)).await? {
                    ServingStatus::Serving => Ok(()),
                    other => Err(Outcome::Failed(format!("gRPC health status {}", other.as_str_name()))),
                }
            }
        }
    }
}

/// One run of a probe.
struct Attempt<'a> {
    options: &'a ProbeOptions,
    guard: &'a Guard<'a>,
    time_limit: Duration,
    deadline: Instant,
    user_agent: &'static str,
    /// Whether a redirect to another host is followed. If not, it fails the probe.
    may_leave_host: bool,
    /// The status that ended an HTTP probe.
    http_status: OnceLock<::http::StatusCode>,
}

impl<'a> Attempt<'a> {
    fn new(options: &'a ProbeOptions, guard: &'a Guard<'a>, time_limit: Duration) -> Self {
        let deadline = Instant::now() + time_limit;
        Self {
            options,
            guard,
            time_limit,
            deadline,
            user_agent: "conclave",
            may_leave_host: true,
            http_status: OnceLock::new(),
        }
    }

    fn timed_out(&self) -> ExchangeError {
        ExchangeError::Timeout(self.time_limit)
    }

    /// Runs a step on an open connection. If it fails or misses the deadline, the probe is [`Outcome::Unanswered`].
    async fn in_time<T>(&self, step: impl Future<Output = Result<T, ExchangeError>>) -> Result<T, Outcome> {
        timeout_at(self.deadline, step).await.unwrap_or_else(|_| Err(self.timed_out())).map_err(Outcome::from)
    }

    /// Connects to `address`, and starts TLS if `tls` is set. The TLS name is the first of these that is not empty:
    /// the option `server_name`, `host`, and the host in `address`.
    async fn open(
        &self,
        address: &str,
        host: &str,
        tls: Option<Tls>,
        alpn: Option<&str>,
    ) -> Result<Box<dyn Connection>, Outcome> {
        let connected = timeout_at(self.deadline, dial::connect(address, self.guard)).await;
        let stream = connected.map_err(|_| Outcome::Unreachable(self.timed_out().to_string()))??;
        let Some(tls) = tls else { return Ok(Box::new(stream)) };

        let name = match (&*self.options.server_name, host) {
            ("", "") => address.rsplit_once(':').map_or(address, |(host, _)| host),
            ("", host) => host,
            (configured, _) => configured,
        };
        let mut config = tls_config(tls, self.guard.options.trust.as_deref()).map_err(ExchangeError::TlsConfig)?;
        config.alpn_protocols = alpn.into_iter().map(Vec::from).collect();
        self.in_time(start_tls(stream, name, config)).await
    }
}

/// Returns the address and the service, which may be empty.
fn split_grpc_target(target: &str) -> (&str, &str) {
    target.split_once('/').unwrap_or((target, ""))
}

/// A probe never presents the member's certificate.
fn tls_config(tls: Tls, configured: Option<&Live<ClientConfig>>) -> Result<ClientConfig, Arc<TlsError>> {
    static VERIFYING: OnceLock<Result<ClientConfig, Arc<TlsError>>> = OnceLock::new();
    let build = |trust| tls::client_config(&TlsFlags::default(), &trust, None).map_err(Arc::new);
    match (tls, configured) {
        (Tls::Verify, Some(config)) => Ok(ClientConfig::clone(&config.recent().value)),
        (Tls::Verify, None) => VERIFYING.get_or_init(|| build(TrustPolicy::System)).clone(),
        (Tls::SkipVerify, _) => build(TrustPolicy::Any),
    }
}

async fn start_tls(stream: TcpStream, name: &str, config: ClientConfig) -> Result<Box<dyn Connection>, ExchangeError> {
    let name =
        ServerName::try_from(name.trim_matches(['[', ']']).to_owned()).map_err(|_| ExchangeError::TlsServerName)?;
    match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) => ExchangeError::TlsCertificate,
            Some(
                rustls::Error::PeerIncompatible(_) | rustls::Error::AlertReceived(HandshakeFailure | ProtocolVersion),
            ) => ExchangeError::TlsIncompatible,
            _ => ExchangeError::TlsHandshake,
        }),
    }
}

/// Returns `None` on any failure, because the error could quote the target.
async fn ping(stream: Box<dyn Connection>) -> Option<()> {
    // The connection closes when its sender is dropped.
    let (_sender, mut connection) = h2::client::handshake(stream).await.ok()?;
    let mut pings = connection.ping_pong()?;
    tokio::select! {
        biased;
        pong = pings.ping(h2::Ping::opaque()) => pong.ok().map(drop),
        _ = connection => None,
    }
}

async fn grpc(stream: Box<dyn Connection>, server: &str, service: &str) -> Result<ServingStatus, ExchangeError> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let path = "/grpc.health.v1.Health/Check";
    // The stream is already connected, so it needs no connection timeout. The empty string means no token.
    let response = unary::call(async { Ok(stream) }, Duration::MAX, server, "", path, &request).await;
    // Cut the error at the colon, because the target's own message follows it.
    let response: HealthCheckResponse = response
        .map_err(|error| ExchangeError::Grpc(error.to_string().split(':').next().unwrap_or_default().to_owned()))?;
    Ok(response.status())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_http2_server_answers_a_ping() {
        let (near, far) = tokio::io::duplex(1_024);
        tokio::spawn(async { h2::server::handshake(far).await.ok()?.accept().await.map(drop) });
        assert_eq!(ping(Box::new(near)).await, Some(()));

        let http1 = tokio::io::join("HTTP/1.1 400 Bad Request\r\n\r\n".as_bytes(), tokio::io::sink());
        assert_eq!(ping(Box::new(http1)).await, None);
    }
}

//! The errors of defining, permitting and running a probe. Their texts reach clients, logs and the output of checks.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use conclave_net::tls::TlsError;

/// An entry of `--health-checks-targets` that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not of the form ADDRESS/BITS or ADDRESS/BITS:PORT, such as 10.0.0.0/8:8080")]
pub struct InvalidTargets(pub(super) String);

/// Why the definition of a health check is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCheck {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("every_ms and timeout_ms must be from 100 to 3600000")]
    TimeOutOfRange,
    #[error("{0:?}: not a URL of the form http://host:port/path")]
    Url(String),
    #[error("the header {0:?} is invalid or not allowed in a check")]
    Header(Box<str>),
    #[error("the check's target {0:?} is not of the form HOST:PORT")]
    Target(String),
    #[error("the check has neither a record nor a lease")]
    NoRecordOrLease,
    #[error("the check's key must be conclave/checks/SERVICE/ADDRESS")]
    Key,
}

/// Why this member may not run a probe, or connect to one of its addresses.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GuardError {
    #[error(transparent)]
    Invalid(#[from] InvalidCheck),
    #[error("HTTP, TCP and gRPC checks are disabled; set --health-checks-targets or use a TTL check")]
    Disabled,
    #[error("an HTTP check's method must be GET or HEAD, unless --health-checks-methods lists {0}")]
    Method(Box<str>),
    #[error("{0} is not among --health-checks-targets")]
    NotListed(SocketAddr),
    #[error("{0} is not the address of one host")]
    NotUnicast(SocketAddr),
    #[error("{0} is loopback or link-local, and needs its own entry in --health-checks-targets")]
    LocalAddress(SocketAddr),
    #[error("{0} is a port of this cluster, which checks may not probe")]
    ClusterPort(SocketAddr),
}

/// Why a probe got no usable response. No variant may show text that the target sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    #[error("{0}")]
    TlsConfig(Arc<TlsError>),
    #[error("invalid TLS server name")]
    TlsServerName,
    #[error("TLS certificate is untrusted, expired or for another host")]
    TlsCertificate,
    #[error(
        "TLS handshake failed; the target must offer TLS 1.3, or ECDHE with AES-GCM or ChaCha20, and need no client \
         certificate"
    )]
    TlsIncompatible,
    #[error("TLS handshake failed")]
    TlsHandshake,
    #[error("invalid HTTP response: {0}")]
    Http(hyper::Error),
    #[error("HTTP/2 ping failed")]
    Ping,
    /// Holds the kind of failure, such as `code 12`.
    #[error("gRPC call failed: {0}")]
    Grpc(String),
}

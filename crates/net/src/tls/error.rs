//! Errors of TLS configuration and of certificate checks. Some texts are etcd's, because runbooks search for them.

use std::{io, net::IpAddr, path::PathBuf};

use rustls::CertificateError;

/// Why a TLS configuration cannot be built. `prefix` is that of the flags, such as `peer-`.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{flag} {path}: {reason}")]
    File { flag: String, path: PathBuf, reason: String },
    #[error("{setting}: {reason}")]
    Embedded { setting: String, reason: String },
    #[error(
        "KeyFile and CertFile must both be present[key: {key}, cert: {certificate}] (--{prefix}key-file, \
         --{prefix}cert-file)"
    )]
    IncompleteServerPair { key: PathBuf, certificate: PathBuf, prefix: &'static str },
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {certificate}] \
         (--{prefix}client-key-file, --{prefix}client-cert-file)"
    )]
    IncompleteClientPair { key: PathBuf, certificate: PathBuf, prefix: &'static str },
    #[error("unexpected TLS cipher suite {0:?}")]
    UnknownSuite(String),
    #[error("--cipher-suites has no supported suite; choose from {supported}")]
    NoSupportedSuite { supported: String },
    #[error("TLS: {0}")]
    Versions(rustls::Error),
    #[error("cannot generate a certificate: {0}")]
    Generate(rcgen::Error),
    #[error("cannot write {path}: {error}")]
    Write { path: PathBuf, error: io::Error },
}

/// Why a certificate is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCertificate {
    #[error("empty certificate chain")]
    EmptyChain,
    #[error("not a certificate: {0}")]
    Malformed(String),
    #[error("the certificate of {subject} has expired on {time}")]
    Expired { subject: String, time: String },
    #[error("the certificate of {subject} is not valid before {time}")]
    NotYetValid { subject: String, time: String },
    #[error("the certificate of {subject} is revoked")]
    Revoked { subject: String },
    #[error("the CA that vouched for the certificate of {subject} has left the trusted file")]
    NoLongerTrusted { subject: String },
    /// The revocation list cannot be loaded, for this reason.
    #[error("{0}")]
    RevocationsUnknown(String),
    #[error("client certificate authentication failed: {0:?} is not allowed")]
    NameNotAllowed(String),
    #[error("x509: certificate is valid for {addresses:?}, not {from}")]
    WrongAddress { addresses: Vec<IpAddr>, from: IpAddr },
    #[error("tls: \"{from}\" does not match any of DNSNames {names:?}")]
    WrongHost { names: Vec<String>, from: IpAddr },
}

/// Rewrites the error of a handshake if rustls would print its reason as `Other(OtherError(…))`.
pub(super) fn with_readable_reason(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(reason))) => {
            io::Error::new(error.kind(), format!("invalid peer certificate: {reason}"))
        }
        _ => error,
    }
}

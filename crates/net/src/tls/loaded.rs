//! Reports the certificates in use, so that operators can confirm a rotation.

use std::{path::PathBuf, sync::Arc};

use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;

use super::{Dialer, Server, certificate::CertificateInfo, error::InvalidCertificate};
use crate::reload::State;

/// A certificate loaded from a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub file: PathBuf,
    /// SHA-256 of the entire certificate.
    pub fingerprint: [u8; 32],
    pub subject: String,
    /// The expiry time in Unix seconds.
    pub not_after: i64,
    /// Whether it is a trusted CA rather than a presented certificate.
    pub is_ca: bool,
}

/// A certificate and where it is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// The kind of port, or `members` for connections that this member opens to others.
    pub listener: &'static str,
    pub certificate: Certificate,
    /// Why the current files could not be loaded. Empty if they are in use.
    pub error: String,
}

/// A part of a TLS configuration, and the certificates in it.
pub(super) struct BuiltConfig<Config> {
    pub(super) config: Arc<Config>,
    pub(super) certificates: Vec<Certificate>,
}

impl Certificate {
    pub(super) fn read(
        file: PathBuf,
        certificate: &CertificateDer<'_>,
        is_ca: bool,
    ) -> Result<Self, InvalidCertificate> {
        let info = CertificateInfo::read(certificate)?;
        let fingerprint = digest(&SHA256, certificate).as_ref().try_into().expect("SHA-256 has 32 bytes");
        Ok(Self { file, fingerprint, subject: info.subject.clone(), not_after: info.not_after(), is_ca })
    }
}

/// All components that present or verify certificates.
#[derive(Default)]
pub struct Certificates {
    pub servers: Vec<Arc<Server>>,
    pub dialer: Arc<Dialer>,
}

impl Certificates {
    /// Returns the certificates that the next handshakes will use.
    #[must_use]
    pub fn loaded(&self) -> Vec<Loaded> {
        let mut all: Vec<_> = self.servers.iter().flat_map(|server| server.loaded()).collect();
        all.extend(self.dialer.loaded());
        all
    }
}

/// Lists the certificates of one listener's configuration, each with the error of the last reload.
pub(super) fn at<Config>(listener: &'static str, state: &State<BuiltConfig<Config>>) -> Vec<Loaded> {
    let error = state.error.clone().unwrap_or_default();
    let describe =
        |certificate: &Certificate| Loaded { listener, certificate: certificate.clone(), error: error.clone() };
    state.value.certificates.iter().map(describe).collect()
}

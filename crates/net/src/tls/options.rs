//! The settings of one side of a TLS connection.

use std::path::PathBuf;

/// The TLS flags for either clients or peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFlags {
    /// The prefix of the flag names: empty or `peer-`.
    pub prefix: &'static str,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    /// Presented on outgoing connections instead of `cert_file`.
    pub client_cert_file: PathBuf,
    pub client_key_file: PathBuf,
    pub trusted_ca_file: PathBuf,
    pub crl_file: PathBuf,
    /// Require client certificates even without a CA file, in which case the system's CAs apply.
    pub client_cert_auth: bool,
    /// Also accept clients without a certificate. One that is presented is still verified.
    pub client_cert_optional: bool,
    pub allowed: AllowedNames,
    /// Use a generated, self-signed certificate.
    pub auto: bool,
    pub self_signed_years: u64,
    pub skip_client_san_verification: bool,
    pub versions: TlsVersions,
    /// Go cipher suite names in order of preference. Empty means all.
    pub cipher_suites: Vec<String>,
}

/// Restricts which CA-verified certificates are accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedNames {
    #[default]
    Any,
    CommonNames(Vec<String>),
    Hostnames(Vec<String>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersions {
    #[default]
    Both,
    Only12,
    Only13,
}

impl TlsFlags {
    /// Returns whether neither a certificate nor a key is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cert_file.as_os_str().is_empty() && self.key_file.as_os_str().is_empty()
    }

    /// Returns whether incoming connections must present a certificate, unless `client_cert_optional` is set.
    #[must_use]
    pub fn requires_client_cert(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca_file.as_os_str().is_empty()
    }

    /// Returns whether a certificate is set or will be generated.
    #[must_use]
    pub fn can_serve(&self) -> bool {
        self.auto || !self.is_empty()
    }
}

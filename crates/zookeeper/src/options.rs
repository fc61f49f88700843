//! The front end's settings.

use std::{collections::BTreeSet, path::PathBuf};

/// Limits and policies. The `--zookeeper-*` flags describe them.
#[derive(Clone, Debug)]
pub struct Options {
    pub min_session_timeout_ms: u32,
    pub max_session_timeout_ms: u32,
    /// How long a new connection may take to establish its session.
    pub handshake_timeout_ms: u64,
    pub max_request_bytes: usize,
    /// The limit for the whole cluster.
    pub max_sessions: u64,
    pub max_writes_per_connection: usize,
    pub max_watches_per_connection: usize,
    pub enforce_quotas: bool,
    /// Serve clients without verified credentials even while the cluster's authentication is on.
    pub allow_anonymous: bool,
    /// While authentication is on, a certificate counts only if its user has this role or is an administrator.
    pub certificate_role: Option<String>,
    pub before_auth: BeforeAuth,
    /// The `digest` identity that bypasses ACLs.
    pub super_digest: Option<String>,
    /// The SASL users that bypass ACLs.
    pub sasl_super_users: BTreeSet<String>,
    /// The certificate subject that bypasses ACLs.
    pub x509_super_user: Option<String>,
    /// Every client bypasses ACLs.
    pub skip_acl: bool,
    /// If there are any, every client needs verified credentials of one of these schemes.
    pub required_schemes: BTreeSet<String>,
    /// The enabled four-letter words.
    pub commands: BTreeSet<String>,
    /// The ports and the directory that `conf` reports.
    pub port: Option<u16>,
    pub tls_port: Option<u16>,
    pub data_dir: PathBuf,
}

/// The clients that are served while the cluster's authentication is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BeforeAuth {
    Open,
    /// All except TLS clients without a certificate.
    NeedsCertificate,
    Closed,
}

impl Options {
    /// Returns whether valid credentials of this scheme verify a client.
    pub(crate) fn accepts_scheme(&self, scheme: &str) -> bool {
        self.required_schemes.is_empty() || self.required_schemes.contains(scheme)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            min_session_timeout_ms: 4_000,
            max_session_timeout_ms: 40_000,
            handshake_timeout_ms: 10_000,
            // ZooKeeper's default `jute.maxbuffer`: one byte less than 1 MiB.
            max_request_bytes: 0xf_ffff,
            max_sessions: 1_000_000,
            max_writes_per_connection: 1_000,
            max_watches_per_connection: 1_000_000,
            enforce_quotas: false,
            allow_anonymous: false,
            certificate_role: None,
            before_auth: BeforeAuth::Open,
            super_digest: None,
            sasl_super_users: BTreeSet::new(),
            x509_super_user: None,
            skip_acl: false,
            required_schemes: BTreeSet::new(),
            commands: BTreeSet::new(),
            port: None,
            tls_port: None,
            data_dir: PathBuf::new(),
        }
    }
}

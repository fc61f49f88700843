//! Inbound TLS connections.

use std::{
    io,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use rustls::{ConfigBuilder, ServerConfig, WantsVerifier, sign::SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::{
    Stream,
    certificate::Caller,
    error::{InvalidCertificate, TlsError, with_readable_reason},
    files::{File, Pair},
    loaded::{self, BuiltConfig, Loaded},
    suites,
    trust::{CertificateRole, Clients, Trust, TrustedCas},
    verify::{self, CertificateRules},
    withdrawal::CaCheck,
};
use crate::{reload::Live, tls::TlsFlags};

/// ALPN protocols for clients and probes. Go clients require `h2`.
const HTTP2_FIRST: Protocols = [b"h2", b"http/1.1"];
const HTTP1_FIRST: Protocols = [b"http/1.1", b"h2"];

type Protocols = [&'static [u8]; 2];

/// A TLS acceptor.
pub struct Server {
    /// The listener's name, for the log.
    listener: &'static str,
    /// Holds the protocol versions and cipher suites.
    builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    presented: Live<BuiltConfig<SingleCertAndKey>>,
    /// `None` if clients are not asked for a certificate.
    cas: Option<TrustedCas>,
    is_client_cert_optional: bool,
    rules: Arc<CertificateRules>,
    /// Accept a certificate that names hosts only from those hosts.
    checks_source_address: bool,
    /// The handshake timeout, including DNS lookups.
    handshake_timeout: Duration,
    rejection_log: RejectionLog,
}

/// Why a connection was rejected.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("{0}")]
    Handshake(#[from] io::Error),
    #[error("the handshake timed out")]
    TimedOut,
    #[error("{0}")]
    Certificate(InvalidCertificate),
}

/// The TLS stream and the client's identity.
type Accepted<Wire> = Result<(Stream<Wire>, Option<Arc<Caller>>), HandshakeError>;

impl Server {
    /// See [`verify::check_source_address`] for `checks_source_address`.
    ///
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(
        listener: &'static str,
        flags: &TlsFlags,
        checks_source_address: bool,
        handshake_timeout: Duration,
    ) -> Result<Self, TlsError> {
        let pair = server_pair(flags)?;
        let provider = suites::provider(flags)?;
        // Only outbound connections use this pair. Load it here to report a bad file at once.
        if let Some(outbound_pair) = client_pair(flags)? {
            outbound_pair.load(&provider)?;
        }

        let rules = Arc::new(CertificateRules::new(flags)?);
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&suites::versions(flags))
            .map_err(TlsError::Versions)?;
        let follow_cas = || Trust::follow(trusted_file(flags), Arc::clone(&provider));
        let cas = flags.requires_client_cert().then(follow_cas).transpose()?;

        // The closure runs again whenever one of the files changes.
        let presented = Live::new("TLS", pair.paths().to_vec(), move || -> Result<_, TlsError> {
            let config = Arc::new(SingleCertAndKey::from(pair.load(&provider)?));
            Ok(BuiltConfig { config, certificates: pair.certificate.describe_leaf()? })
        })?;
        Ok(Self {
            listener,
            builder,
            presented,
            cas,
            is_client_cert_optional: flags.client_cert_optional,
            rules,
            checks_source_address,
            handshake_timeout,
            rejection_log: RejectionLog::default(),
        })
    }

    pub(super) fn loaded(&self) -> Vec<Loaded> {
        let mut all = loaded::at(self.listener, &self.presented.current());
        all.extend(self.cas.iter().flat_map(|cas| loaded::at(self.listener, &cas.current())));
        all
    }

    /// Performs the handshake, and returns the client's identity if it sent a certificate. `from` is `None` for a
    /// Unix socket.
    ///
    /// # Errors
    /// See [`HandshakeError`]. The error has already been logged.
    pub async fn accept<Wire>(&self, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        self.accept_with(HTTP2_FIRST, stream, from).await
    }

    /// Like [`Self::accept`], but selects HTTP/1.1 for a client that offers both versions of HTTP.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub async fn accept_preferring_http1<Wire>(&self, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        self.accept_with(HTTP1_FIRST, stream, from).await
    }

    async fn accept_with<Wire>(&self, protocols: Protocols, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let from = from.map(|from| from.to_canonical());
        let handshake = tokio::time::timeout(self.handshake_timeout, self.handshake(protocols, stream, from));
        let outcome = handshake.await.unwrap_or(Err(HandshakeError::TimedOut));
        if let Err(reason) = &outcome {
            self.rejection_log.log(self.listener, from, reason);
        }
        outcome
    }

    async fn handshake<Wire>(&self, protocols: Protocols, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let cas = self.cas.as_ref().map(|cas| (cas, cas.current()));
        let config = self.config(cas.as_ref().map(|(_, state)| &state.value.config), protocols);
        let stream = TlsAcceptor::from(config).accept(stream).await.map_err(with_readable_reason)?;
        let (_, session) = stream.get_ref();
        let Some(chain) = session.peer_certificates() else { return Ok((Stream::new(stream, None), None)) };
        let ca_check = cas.map(|(cas, state)| CaCheck::new(cas, &state, CertificateRole::ByClient));

        let caller = self.rules.check(chain).map_err(HandshakeError::Certificate)?;
        if self.checks_source_address
            && let Some(from) = from
        {
            verify::check_source_address(&caller, from).await.map_err(HandshakeError::Certificate)?;
        }
        Ok((Stream::new(stream, self.rules.revocation_check(ca_check)), Some(Arc::new(caller))))
    }

    /// Returns the configuration for one handshake. Without `trust`, it asks for no client certificate.
    fn config(&self, trust: Option<&Arc<Trust>>, protocols: Protocols) -> Arc<ServerConfig> {
        let builder = match trust {
            Some(trust) => self.builder.clone().with_client_cert_verifier(Arc::new(Clients {
                trust: Arc::clone(trust),
                rules: Arc::clone(&self.rules),
                mandatory: !self.is_client_cert_optional,
            })),
            None => self.builder.clone().with_no_client_auth(),
        };
        let presented = Arc::clone(&self.presented.current().value.config);

        let mut config = builder.with_cert_resolver(presented);
        // A resumed session skips chain verification, so it would outlive an expired certificate or a removed CA.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = protocols.map(<[u8]>::to_vec).to_vec();
        Arc::new(config)
    }
}

pub(super) fn trusted_file(flags: &TlsFlags) -> Option<File> {
    let path = &flags.trusted_ca_file;
    (!path.as_os_str().is_empty()).then(|| File::new(&format!("--{}trusted-ca-file", flags.prefix), path))
}

/// Returns the server certificate and key.
fn server_pair(flags: &TlsFlags) -> Result<Pair, TlsError> {
    let certificate = &flags.cert_file;
    let key = &flags.key_file;
    if certificate.as_os_str().is_empty() || key.as_os_str().is_empty() {
        return Err(TlsError::IncompleteServerPair {
            key: key.clone(),
            certificate: certificate.clone(),
            prefix: flags.prefix,
        });
    }
    let file = |name: &str, path| File::new(&format!("--{}{name}", flags.prefix), path);
    Ok(Pair { certificate: file("cert-file", certificate), key: file("key-file", key) })
}

/// Returns the separate client certificate and key, if configured.
fn client_pair(flags: &TlsFlags) -> Result<Option<Pair>, TlsError> {
    let certificate = &flags.client_cert_file;
    let key = &flags.client_key_file;
    let file = |name: &str, path| File::new(&format!("--{}{name}", flags.prefix), path);
    match (certificate.as_os_str().is_empty(), key.as_os_str().is_empty()) {
        (true, true) => Ok(None),
        (false, false) => {
            Ok(Some(Pair { certificate: file("client-cert-file", certificate), key: file("client-key-file", key) }))
        }
        _ => Err(TlsError::IncompleteClientPair {
            key: key.clone(),
            certificate: certificate.clone(),
            prefix: flags.prefix,
        }),
    }
}

/// Returns the certificate and key for outbound connections, if any.
pub(super) fn client_identity(flags: &TlsFlags) -> Result<Option<Pair>, TlsError> {
    if flags.is_empty() {
        return Ok(None);
    }
    let default = server_pair(flags)?;
    Ok(Some(client_pair(flags)?.unwrap_or(default)))
}

/// Logs at most one rejection per second, so that remote hosts cannot fill the disk.
#[derive(Default)]
struct RejectionLog {
    /// The Unix time, in seconds, of the last logged rejection.
    last_logged_s: AtomicU64,
    suppressed: AtomicU64,
}

impl RejectionLog {
    fn log(&self, listener: &str, from: Option<IpAddr>, reason: &HandshakeError) {
        let from = from.map_or_else(|| "this host".to_owned(), |from| from.to_string());
        // Probes that only connect are expected.
        if matches!(reason, HandshakeError::Handshake(error) if error.kind() == io::ErrorKind::UnexpectedEof) {
            tracing::debug!(target: "conclave", %from, "a connection to the {listener} port ended before its handshake");
            return;
        }

        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let last_logged = self.last_logged_s.swap(now, Relaxed);
        if last_logged == now {
            self.suppressed.fetch_add(1, Relaxed);
            return;
        }
        let suppressed = self.suppressed.swap(0, Relaxed);
        tracing::warn!(target: "conclave", %from, error = %reason, suppressed, "rejected connection on {listener} endpoint");
    }
}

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

use rustls::{ServerConfig, server::danger::ClientCertVerifier, sign::SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::{
    Stream,
    certificate::Caller,
    files::{File, Pair},
    loaded::{self, BuiltConfig, Loaded},
    reload::Live,
    suites,
    trust::{Clients, Trust},
    verify::{self, CertificateRules},
};
use crate::tls::TlsFlags;

/// ALPN protocols for clients and probes. Go clients require `h2`.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// A TLS acceptor.
pub struct Server {
    /// The listener's name, for the log.
    listener: &'static str,
    config: Live<BuiltConfig<ServerConfig>>,
    rules: Arc<CertificateRules>,
    /// Accept a certificate that names hosts only from those hosts.
    hosts_count: bool,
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
    Certificate(String),
}

/// The TLS stream and the client's identity.
type Accepted<Wire> = Result<(Stream<Wire>, Option<Arc<Caller>>), HandshakeError>;

impl Server {
    /// See [`verify::check_source_address`] for `hosts_count`.
    ///
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(
        listener: &'static str,
        flags: &TlsFlags,
        hosts_count: bool,
        handshake_timeout: Duration,
    ) -> Result<Self, String> {
        let prefix = flags.prefix;
        let pair = pair(flags)?;
        if let Some(other) = outgoing(flags)? {
            let provider = suites::provider(flags)?;
            other.load(&provider)?;
        }
        let cas = (!flags.trusted_ca_file.as_os_str().is_empty())
            .then(|| File::new(&format!("--{prefix}trusted-ca-file"), &flags.trusted_ca_file));
        let mut files = pair.paths().to_vec();
        files.extend(cas.as_ref().map(|file| file.path.clone()));
        let (requires_cert, cert_rules) = (flags.requires_client_cert(), Arc::new(CertificateRules::new(flags)?));
        let (rules, mandatory) = (Arc::clone(&cert_rules), !flags.client_cert_optional);
        let (versions, provider) = (suites::versions(flags), suites::provider(flags)?);
        let config = Live::new(files, move || {
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&versions)
                .map_err(|error| format!("TLS: {error}"))?;
            let builder = if requires_cert {
                let trust = Trust::load(cas.as_ref(), Arc::clone(&provider))?;
                let clients: Arc<dyn ClientCertVerifier> =
                    Arc::new(Clients { trust, rules: Arc::clone(&rules), mandatory });
                builder.with_client_cert_verifier(clients)
            } else {
                builder.with_no_client_auth()
            };
            let presented = SingleCertAndKey::from(pair.load(&provider)?);
            let mut config = builder.with_cert_resolver(Arc::new(presented));
            // A resumed session skips chain verification, so it would outlive an expired certificate.
            config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
            let mut certificates = pair.certificate.described(false)?;
            if let Some(cas) = &cas {
                certificates.extend(cas.described(true)?);
            }
            Ok(BuiltConfig { config: Arc::new(config), certificates })
        })?;
        Ok(Self {
            listener,
            config,
            rules: cert_rules,
            hosts_count,
            handshake_timeout,
            rejection_log: RejectionLog::default(),
        })
    }

    pub(super) fn loaded(&self) -> Vec<Loaded> {
        loaded::at(self.listener, &self.config.now())
    }

    /// Performs the handshake, and returns the client's identity if certificates are required. `from` is `None` for a
    /// Unix socket.
    ///
    /// # Errors
    /// See [`HandshakeError`]. The error has already been logged.
    pub async fn accept<Wire>(&self, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let from = from.map(|from| from.to_canonical());
        let handshake = tokio::time::timeout(self.handshake_timeout, self.handshake(stream, from));
        let outcome = handshake.await.unwrap_or(Err(HandshakeError::TimedOut));
        if let Err(reason) = &outcome {
            self.rejection_log.log(self.listener, from, reason);
        }
        outcome
    }

    async fn handshake<Wire>(&self, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let config = Arc::clone(&self.config.now().value.config);
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let caller = match stream.get_ref().1.peer_certificates() {
            None => None,
            Some(chain) => {
                let caller = self.rules.check(chain).map_err(HandshakeError::Certificate)?;
                if let Some(from) = from.filter(|_| self.hosts_count) {
                    verify::check_source_address(&caller, from).await.map_err(HandshakeError::Certificate)?;
                }
                Some(Arc::new(caller))
            }
        };
        Ok((stream.into(), caller))
    }
}

/// Returns the server certificate and key.
fn pair(flags: &TlsFlags) -> Result<Pair, String> {
    let (certificate, key) = (&flags.cert_file, &flags.key_file);
    if certificate.as_os_str().is_empty() || key.as_os_str().is_empty() {
        return Err(format!(
            "KeyFile and CertFile must both be present[key: {}, cert: {}] (--{prefix}key-file, --{prefix}cert-file)",
            key.display(),
            certificate.display(),
            prefix = flags.prefix
        ));
    }
    let file = |name: &str, path| File::new(&format!("--{}{name}", flags.prefix), path);
    Ok(Pair { certificate: file("cert-file", certificate), key: file("key-file", key) })
}

/// Returns the separate client certificate and key, if configured.
fn outgoing(flags: &TlsFlags) -> Result<Option<Pair>, String> {
    let (certificate, key) = (&flags.client_cert_file, &flags.client_key_file);
    let file = |name: &str, path| File::new(&format!("--{}{name}", flags.prefix), path);
    match (certificate.as_os_str().is_empty(), key.as_os_str().is_empty()) {
        (true, true) => Ok(None),
        (false, false) => {
            Ok(Some(Pair { certificate: file("client-cert-file", certificate), key: file("client-key-file", key) }))
        }
        _ => Err(format!(
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: {}, cert: {}] \
             (--{prefix}client-key-file, --{prefix}client-cert-file)",
            key.display(),
            certificate.display(),
            prefix = flags.prefix
        )),
    }
}

/// Returns the certificate and key for outbound connections, if any.
pub(super) fn client_identity(flags: &TlsFlags) -> Result<Option<Pair>, String> {
    if flags.is_empty() {
        return Ok(None);
    }
    let default = pair(flags)?;
    Ok(Some(outgoing(flags)?.unwrap_or(default)))
}

/// Logs at most one rejection per second, so that remote hosts cannot fill the disk.
#[derive(Default)]
struct RejectionLog {
    second: AtomicU64,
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
        if self.second.swap(now, Relaxed) == now {
            self.suppressed.fetch_add(1, Relaxed);
            return;
        }
        let suppressed = self.suppressed.swap(0, Relaxed);
        tracing::warn!(target: "conclave", %from, error = %reason, suppressed, "rejected connection on {listener} endpoint");
    }
}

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
    loaded::{self, Loaded, Made},
    reload::Live,
    suites,
    trust::{Clients, Trust},
    verify::{self, Judge},
};
use crate::tls::TlsFlags;

/// ALPN protocols for clients and probes. Go clients require `h2`.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// A TLS acceptor.
pub struct Server {
    /// The listener's name, for the log.
    door: &'static str,
    config: Live<Made<ServerConfig>>,
    judge: Arc<Judge>,
    /// Accept a certificate that names hosts only from those hosts.
    hosts_count: bool,
    /// The handshake timeout, including DNS lookups.
    patience: Duration,
    said: Said,
}

/// Why a connection was rejected.
#[derive(Debug, thiserror::Error)]
pub enum Refused {
    #[error("{0}")]
    Handshake(#[from] io::Error),
    #[error("the handshake timed out")]
    Silence,
    #[error("{0}")]
    Certificate(String),
}

/// The TLS stream and the client's identity.
type Accepted<Wire> = Result<(Stream<Wire>, Option<Arc<Caller>>), Refused>;

impl Server {
    /// See [`verify::comes_from`] for `hosts_count`.
    ///
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(door: &'static str, flags: &TlsFlags, hosts_count: bool, patience: Duration) -> Result<Self, String> {
        let prefix = flags.prefix;
        let pair = pair(flags)?;
        if let Some(other) = outgoing(flags)? {
            let provider = suites::provider(flags)?;
            other.load(&provider)?;
        }
        let authorities = (!flags.trusted_ca_file.as_os_str().is_empty())
            .then(|| File::new(&format!("--{prefix}trusted-ca-file"), &flags.trusted_ca_file));
        let mut files = pair.paths().to_vec();
        files.extend(authorities.as_ref().map(|file| file.path.clone()));
        let (asks, judge) = (flags.asks(), Arc::new(Judge::new(flags)?));
        let rules = Arc::clone(&judge);
        let (versions, provider) = (suites::versions(flags), suites::provider(flags)?);
        let config = Live::new(files, move || {
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&versions)
                .map_err(|error| format!("TLS: {error}"))?;
            let builder = if asks {
                let trust = Trust::load(authorities.as_ref(), Arc::clone(&provider))?;
                let clients: Arc<dyn ClientCertVerifier> = Arc::new(Clients(trust, Arc::clone(&rules)));
                builder.with_client_cert_verifier(clients)
            } else {
                builder.with_no_client_auth()
            };
            let shown = SingleCertAndKey::from(pair.load(&provider)?);
            let mut config = builder.with_cert_resolver(Arc::new(shown));
            // A resumed session skips chain verification, so it would outlive an expired certificate.
            config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
            let mut certificates = pair.certificate.described(false)?;
            if let Some(authorities) = &authorities {
                certificates.extend(authorities.described(true)?);
            }
            Ok(Made { config: Arc::new(config), certificates })
        })?;
        Ok(Self { door, config, judge, hosts_count, patience, said: Said::default() })
    }

    pub(super) fn loaded(&self) -> Vec<Loaded> {
        loaded::at(self.door, &self.config.now())
    }

    /// Performs the handshake, and returns the client's identity if certificates are required. `from` is `None` for a
    /// Unix socket.
    ///
    /// # Errors
    /// See [`Refused`]. The error has already been logged.
    pub async fn accept<Wire>(&self, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let from = from.map(|from| from.to_canonical());
        let greeted = tokio::time::timeout(self.patience, self.greet(stream, from));
        let outcome = greeted.await.unwrap_or(Err(Refused::Silence));
        if let Err(why) = &outcome {
            self.said.refused(self.door, from, why);
        }
        outcome
    }

    async fn greet<Wire>(&self, stream: Wire, from: Option<IpAddr>) -> Accepted<Wire>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let config = Arc::clone(&self.config.now().value.config);
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let caller = match stream.get_ref().1.peer_certificates() {
            None => None,
            Some(chain) => {
                let caller = self.judge.judge(chain).map_err(Refused::Certificate)?;
                if let Some(from) = from.filter(|_| self.hosts_count) {
                    verify::comes_from(&caller, from).await.map_err(Refused::Certificate)?;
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
pub(super) fn shown_to_servers(flags: &TlsFlags) -> Result<Option<Pair>, String> {
    if flags.is_empty() {
        return Ok(None);
    }
    let usual = pair(flags)?;
    Ok(Some(outgoing(flags)?.unwrap_or(usual)))
}

/// Logs at most one rejection per second, so that remote hosts cannot fill the disk.
#[derive(Default)]
struct Said {
    second: AtomicU64,
    unsaid: AtomicU64,
}

impl Said {
    fn refused(&self, door: &str, from: Option<IpAddr>, why: &Refused) {
        let from = from.map_or_else(|| "this host".to_owned(), |from| from.to_string());
        // Probes that only connect are expected.
        if matches!(why, Refused::Handshake(error) if error.kind() == io::ErrorKind::UnexpectedEof) {
            tracing::debug!(target: "conclave", %from, "a connection to the {door} port ended before its handshake");
            return;
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        if self.second.swap(now, Relaxed) == now {
            self.unsaid.fetch_add(1, Relaxed);
            return;
        }
        let unsaid = self.unsaid.swap(0, Relaxed);
        tracing::warn!(target: "conclave", %from, error = %why, suppressed = unsaid, "rejected connection on {door} endpoint");
    }
}

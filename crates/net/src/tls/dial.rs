//! Outbound TLS connections.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use rustls::{ClientConfig, client::danger::ServerCertVerifier, pki_types::ServerName, sign::SingleCertAndKey};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{
    Stream,
    error::{InvalidCertificate, TlsError, with_readable_reason},
    files::{File, Pair},
    loaded::{self, BuiltConfig, Loaded},
    server::{client_identity, trusted_file},
    suites,
    trust::{CertificateRole, Servers, Trust, TrustedCas},
    verify::CertificateRules,
    withdrawal::CaCheck,
};
use crate::{reload::Live, tls::TlsFlags};

/// How long a rejected server has to say that it rejects this member too.
const ALERT_WAIT: Duration = Duration::from_millis(500);

/// Both ends rejected each other's certificate. Holds this end's reason.
#[derive(Debug, thiserror::Error)]
#[error("each member rejects the other's certificate: {0}")]
struct MutualRejection(InvalidCertificate);

/// Which servers are trusted.
#[derive(Clone, Debug)]
pub enum TrustPolicy {
    /// Servers certified by a CA in this file.
    File(File),
    /// Servers certified by a system CA.
    System,
    /// Servers certified by a CA in one of these files, or by a system CA if `with_system` is set.
    Files { files: Vec<File>, with_system: bool },
    /// Any server. A man in the middle can read and modify all traffic.
    Any,
}

impl TrustPolicy {
    /// Loads the trusted CAs.
    ///
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn verifier(&self, flags: &TlsFlags) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        let provider = suites::provider(flags)?;
        let servers = match self {
            Self::File(file) => Servers::Trusted(Arc::new(Trust::load(Some(file), provider)?)),
            Self::System => Servers::Trusted(Arc::new(Trust::load(None, provider)?)),
            Self::Files { files, with_system } => {
                let mut all = if *with_system { rustls_native_certs::load_native_certs().certs } else { Vec::new() };
                for file in files {
                    all.extend(file.ca_certificates()?);
                }
                Servers::Trusted(Arc::new(Trust::of(&all, None, provider)?))
            }
            Self::Any => Servers::Any(provider),
        };
        Ok(Arc::new(servers))
    }
}

/// Builds a client configuration that presents the certificate `presented`, if any.
///
/// # Errors
/// Fails if a file is unusable, naming the flag, the file and the cause.
pub fn client_config(
    flags: &TlsFlags,
    trust_policy: &TrustPolicy,
    presented: Option<&Pair>,
) -> Result<ClientConfig, TlsError> {
    let provider = suites::provider(flags)?;
    let servers = trust_policy.verifier(flags)?;

    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&suites::versions(flags))
        .map_err(TlsError::Versions)?
        .dangerous()
        .with_custom_certificate_verifier(servers);
    let mut config = match presented {
        Some(pair) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair.load(&provider)?))),
        None => builder.with_no_client_auth(),
    };
    // A resumed session would skip verification of the server's certificate.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// Whether a connection failed because the other end rejected this one's certificate.
#[must_use]
pub fn is_certificate_alert(error: &io::Error) -> bool {
    use rustls::AlertDescription::{
        BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA, UnsupportedCertificate,
    };
    let Some(inner) = error.get_ref() else { return false };
    inner.is::<MutualRejection>()
        || matches!(
            inner.downcast_ref(),
            Some(rustls::Error::AlertReceived(
                BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA | UnsupportedCertificate
            ))
        )
}

/// Connects to other members. By default, it trusts the system CAs and presents no certificate.
#[derive(Default)]
pub struct Dialer {
    flags: TlsFlags,
    /// The source address, or `None` to let the system choose.
    local: Option<IpAddr>,
    /// Built lazily, because the default loads all system CAs.
    connector: OnceLock<Result<Connector, TlsError>>,
}

impl Dialer {
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(flags: &TlsFlags, local: Option<IpAddr>) -> Result<Self, TlsError> {
        // Load configured files now, so that an unusable one fails start-up.
        let has_certificate_or_key = !flags.is_empty();
        let has_files = has_certificate_or_key || !flags.trusted_ca_file.as_os_str().is_empty();
        let connector = if has_files { OnceLock::from(Ok(peer_connector(flags)?)) } else { OnceLock::new() };
        Ok(Self { flags: flags.clone(), local, connector })
    }

    /// Returns the source address for new connections.
    #[must_use]
    pub fn local(&self) -> Option<IpAddr> {
        self.local
    }

    /// Returns the certificates in use, each labelled as used for `members`. Empty until the configuration is built.
    pub(super) fn loaded(&self) -> Vec<Loaded> {
        let Some(Ok(connector)) = self.connector.get() else { return Vec::new() };
        let mut all = loaded::at("members", &connector.config.current());
        all.extend(connector.cas.iter().flat_map(|cas| loaded::at("members", &cas.current())));
        all
    }

    /// Performs the handshake. The server's certificate must be valid for `host`.
    ///
    /// # Errors
    /// Fails if the handshake or certificate verification fails.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<Stream> {
        let connector = self.connector.get_or_init(|| peer_connector(&self.flags)).as_ref();
        connector.map_err(|reason| io::Error::other(reason.to_string()))?.connect(host, None, stream).await
    }
}

fn peer_connector(flags: &TlsFlags) -> Result<Connector, TlsError> {
    let presented = client_identity(flags)?;
    let policy =
        if flags.auto { TrustPolicy::Any } else { trusted_file(flags).map_or(TrustPolicy::System, TrustPolicy::File) };
    Connector::new(flags, policy, presented, |_| Ok(()))
}

/// Opens TLS connections with the files as they are at that time. A connection ends once its server is no longer trusted.
pub struct Connector {
    /// If there are `cas`, they replace this configuration's verifier.
    config: Live<BuiltConfig<ClientConfig>>,
    cas: Option<TrustedCas>,
    /// The allowed names and the revocation list, which are checked after the handshake. `None` if any server is trusted.
    rules: Option<CertificateRules>,
}

impl Connector {
    /// `check_presented` can refuse the certificate of `presented`, now or after a renewal.
    ///
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(
        flags: &TlsFlags,
        policy: TrustPolicy,
        presented: Option<Pair>,
        check_presented: fn(&File) -> Result<(), TlsError>,
    ) -> Result<Self, TlsError> {
        let trusts_any = matches!(policy, TrustPolicy::Any);
        let rules = (!trusts_any).then_some(CertificateRules::new(flags)?);
        let (cas, policy) = match policy {
            TrustPolicy::File(file) => (Some(Trust::follow(Some(file), suites::provider(flags)?)?), TrustPolicy::Any),
            policy => (None, policy),
        };

        let files = presented.iter().flat_map(Pair::paths).collect();
        let flags = flags.clone();
        // The closure runs again whenever one of the files changes.
        let config = Live::new("TLS", files, move || -> Result<_, TlsError> {
            let config = client_config(&flags, &policy, presented.as_ref());
            let mut certificates = Vec::new();
            // This follows the load, so that a certificate that is renewed meanwhile is not used unchecked.
            if let Some(pair) = &presented {
                check_presented(&pair.certificate)?;
                certificates = pair.certificate.describe_leaf()?;
            }
            Ok(BuiltConfig { config: Arc::new(config?), certificates })
        })?;
        Ok(Self { config, cas, rules })
    }

    /// Performs the handshake, in which it offers `protocol`. The server's certificate must be valid for `host`.
    ///
    /// # Errors
    /// Fails if the handshake or certificate verification fails.
    pub async fn connect<Wire>(&self, host: &str, protocol: Option<&str>, stream: Wire) -> io::Result<Stream<Wire>>
    where
        Wire: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let cas = self.cas.as_ref().map(|cas| (cas, cas.current()));
        let mut config = ClientConfig::clone(&self.config.current().value.config);
        config.alpn_protocols.extend(protocol.map(Vec::from));
        if let Some((_, state)) = &cas {
            config.dangerous().set_certificate_verifier(Arc::new(Servers::Trusted(Arc::clone(&state.value.config))));
        }

        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(with_readable_reason)?;
        let Some(rules) = &self.rules else { return Ok(Stream::new(stream, None)) };
        let ca_check = cas.map(|(cas, state)| CaCheck::new(cas, &state, CertificateRole::ByServer));

        let (_, session) = stream.get_ref();
        if let Err(reason) = rules.check(session.peer_certificates().unwrap_or_default()) {
            return Err(reject_server(Stream::new(stream, None), reason).await);
        }
        Ok(Stream::new(stream, rules.revocation_check(ca_check)))
    }
}

/// Returns the error for a server that this member rejects after the handshake. In TLS 1.3 the server's own verdict
/// arrives only then, and an operator needs both.
async fn reject_server(mut stream: impl AsyncRead + Unpin, reason: InvalidCertificate) -> io::Error {
    match timeout(ALERT_WAIT, stream.read_u8()).await {
        Ok(Err(error)) if is_certificate_alert(&error) => io::Error::other(MutualRejection(reason)),
        _ => io::Error::other(reason),
    }
}

//! Outbound TLS connections.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use rustls::{ClientConfig, client::danger::ServerCertVerifier, pki_types::ServerName, sign::SingleCertAndKey};
use tokio::{io::AsyncReadExt, net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

use super::{
    Stream,
    error::{InvalidCertificate, TlsError, with_readable_reason},
    files::{File, Pair},
    loaded::{self, BuiltConfig, Loaded},
    server::client_identity,
    suites,
    trust::{Servers, Trust},
    verify::CertificateRules,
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
            Self::File(file) => Servers::Trusted(Trust::load(Some(file), provider)?),
            Self::System => Servers::Trusted(Trust::load(None, provider)?),
            Self::Files { files, with_system } => {
                let mut all = if *with_system { rustls_native_certs::load_native_certs().certs } else { Vec::new() };
                for file in files {
                    all.extend(file.ca_certificates()?);
                }
                Servers::Trusted(Trust::of(&all, None, provider)?)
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
    config: OnceLock<Result<DialConfig, TlsError>>,
}

struct DialConfig {
    config: Live<BuiltConfig<ClientConfig>>,
    /// The allowed names and the revocation list, which are checked after the handshake.
    rules: CertificateRules,
}

impl Dialer {
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(flags: &TlsFlags, local: Option<IpAddr>) -> Result<Self, TlsError> {
        // Load configured files now, so that an unusable one fails start-up.
        let has_certificate_or_key = !flags.is_empty();
        let has_files = has_certificate_or_key || !flags.trusted_ca_file.as_os_str().is_empty();
        let config = if has_files { OnceLock::from(Ok(DialConfig::new(flags)?)) } else { OnceLock::new() };
        Ok(Self { flags: flags.clone(), local, config })
    }

    /// Returns the source address for new connections.
    #[must_use]
    pub fn local(&self) -> Option<IpAddr> {
        self.local
    }

    fn dial_config(&self) -> Result<&DialConfig, &TlsError> {
        self.config.get_or_init(|| DialConfig::new(&self.flags)).as_ref()
    }

    /// Returns the certificates in use, each labelled as used for `members`. Empty until the configuration is built.
    pub(super) fn loaded(&self) -> Vec<Loaded> {
        match self.config.get() {
            Some(Ok(dial_config)) => loaded::at("members", &dial_config.config.current()),
            _ => Vec::new(),
        }
    }

    /// Performs the handshake. The server's certificate must be valid for `host`.
    ///
    /// # Errors
    /// Fails if the handshake or certificate verification fails.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<Stream> {
        let dial_config = self.dial_config().map_err(|reason| io::Error::other(reason.to_string()))?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = Arc::clone(&dial_config.config.current().value.config);
        let stream = TlsConnector::from(config).connect(name, stream).await.map_err(with_readable_reason)?;

        // Auto-TLS trusts any server, so the name and revocation rules do not apply.
        if self.flags.auto {
            return Ok(Stream::new(stream, None));
        }

        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default();
        if let Err(reason) = dial_config.rules.check(chain) {
            return Err(reject_server(Stream::new(stream, None), reason).await);
        }
        let revocation = dial_config.rules.revocation_check(chain);
        Ok(Stream::new(stream, revocation))
    }
}

/// Returns the error for a server that this member rejects after the handshake. In TLS 1.3 the server's own verdict
/// arrives only then, and an operator needs both.
async fn reject_server(mut stream: Stream, reason: InvalidCertificate) -> io::Error {
    match timeout(ALERT_WAIT, stream.read_u8()).await {
        Ok(Err(error)) if is_certificate_alert(&error) => io::Error::other(MutualRejection(reason)),
        _ => io::Error::other(reason),
    }
}

impl DialConfig {
    fn new(flags: &TlsFlags) -> Result<Self, TlsError> {
        let presented = client_identity(flags)?;
        let mut files: Vec<_> = presented.iter().flat_map(Pair::paths).collect();
        let trust_policy = if flags.auto {
            TrustPolicy::Any
        } else if flags.trusted_ca_file.as_os_str().is_empty() {
            TrustPolicy::System
        } else {
            files.push(flags.trusted_ca_file.clone());
            TrustPolicy::File(File::new(&format!("--{}trusted-ca-file", flags.prefix), &flags.trusted_ca_file))
        };

        let rules = CertificateRules::new(flags)?;
        let flags = flags.clone();
        // The closure runs again whenever one of the files changes.
        let config = Live::new("TLS", files, move || -> Result<_, TlsError> {
            let config = Arc::new(client_config(&flags, &trust_policy, presented.as_ref())?);
            let mut certificates = Vec::new();
            if let Some(pair) = &presented {
                certificates.extend(pair.certificate.describe_leaf()?);
            }
            if let TrustPolicy::File(cas) = &trust_policy {
                certificates.extend(cas.describe_cas()?);
            }
            Ok(BuiltConfig { config, certificates })
        })?;
        Ok(Self { config, rules })
    }
}

//! Outbound TLS connections.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use rustls::{ClientConfig, client::danger::ServerCertVerifier, pki_types::ServerName, sign::SingleCertAndKey};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{
    Stream,
    files::{File, Pair},
    loaded::{self, Loaded, Made},
    reload::Live,
    server::shown_to_servers,
    suites,
    trust::{Servers, Trust},
    verify::Judge,
};
use crate::tls::TlsFlags;

/// Which servers are trusted.
#[derive(Clone, Debug)]
pub enum Trusting {
    /// Servers certified by a CA in this file.
    File(File),
    /// Servers certified by a system CA.
    System,
    /// Any server. A man in the middle can read and modify all traffic.
    Anybody,
}

/// Builds a client configuration that presents the certificate `shown`, if any.
///
/// # Errors
/// Fails if a file is unusable, naming the flag, the file and the cause.
pub fn client_config(flags: &TlsFlags, trusting: &Trusting, shown: Option<&Pair>) -> Result<ClientConfig, String> {
    let provider = suites::provider(flags)?;
    let trust = |file| Trust::load(file, Arc::clone(&provider)).map(Servers::Trusted);
    let servers: Arc<dyn ServerCertVerifier> = Arc::new(match trusting {
        Trusting::File(file) => trust(Some(file))?,
        Trusting::System => trust(None)?,
        Trusting::Anybody => Servers::Anybody(Arc::clone(&provider)),
    });
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&suites::versions(flags))
        .map_err(|error| format!("TLS: {error}"))?
        .dangerous()
        .with_custom_certificate_verifier(servers);
    let mut config = match shown {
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
    matches!(
        error.get_ref().and_then(|inner| inner.downcast_ref()),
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
    made: OnceLock<Result<Ready, String>>,
}

struct Ready {
    config: Live<Made<ClientConfig>>,
    judge: Judge,
}

impl Dialer {
    /// # Errors
    /// Fails if a file is unusable, naming the flag, the file and the cause.
    pub fn new(flags: &TlsFlags, local: Option<IpAddr>) -> Result<Self, String> {
        let dialer = Self { flags: flags.clone(), local, made: OnceLock::new() };
        if !flags.is_empty() || !flags.trusted_ca_file.as_os_str().is_empty() {
            dialer.made().map_err(Clone::clone)?;
        }
        Ok(dialer)
    }

    /// Returns the source address for new connections.
    #[must_use]
    pub fn local(&self) -> Option<IpAddr> {
        self.local
    }

    fn made(&self) -> Result<&Ready, &String> {
        self.made.get_or_init(|| Ready::new(&self.flags)).as_ref()
    }

    /// Returns the certificates in use. Empty until the configuration is built.
    pub(super) fn loaded(&self) -> Vec<Loaded> {
        match self.made.get() {
            Some(Ok(ready)) => loaded::at("members", &ready.config.now()),
            _ => Vec::new(),
        }
    }

    /// Performs the handshake. The server's certificate must be valid for `host`.
    ///
    /// # Errors
    /// Fails if the handshake or certificate verification fails.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<Stream> {
        let made = self.made().map_err(|why| io::Error::other(why.clone()))?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = Arc::clone(&made.config.now().value.config);
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        // Auto-TLS trusts any server, so the name and revocation rules do not apply.
        if !self.flags.auto {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            made.judge.judge(chain).map_err(io::Error::other)?;
        }
        Ok(stream.into())
    }
}

impl Ready {
    fn new(flags: &TlsFlags) -> Result<Self, String> {
        let shown = shown_to_servers(flags)?;
        let mut files: Vec<_> = shown.iter().flat_map(Pair::paths).collect();
        let trusting = if flags.auto {
            Trusting::Anybody
        } else if flags.trusted_ca_file.as_os_str().is_empty() {
            Trusting::System
        } else {
            files.push(flags.trusted_ca_file.clone());
            Trusting::File(File::new(&format!("--{}trusted-ca-file", flags.prefix), &flags.trusted_ca_file))
        };
        let judge = Judge::new(flags)?;
        let flags = flags.clone();
        let config = Live::new(files, move || {
            let config = Arc::new(client_config(&flags, &trusting, shown.as_ref())?);
            let mut certificates = Vec::new();
            if let Some(pair) = &shown {
                certificates.extend(pair.certificate.described(false)?);
            }
            if let Trusting::File(authorities) = &trusting {
                certificates.extend(authorities.described(true)?);
            }
            Ok(Made { config, certificates })
        })?;
        Ok(Self { config, judge })
    }
}

//! Connections that this process opens.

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
    judge::Judge,
    live::Live,
    loaded::{self, Loaded, Made},
    server::shown_to_servers,
    suites,
    trust::{Servers, Trust},
};
use crate::config::TlsFlags;

/// Which servers are trusted.
#[derive(Clone, Debug)]
pub enum Trusting {
    /// Those for which an authority of the file vouches.
    File(File),
    /// Those for which an authority vouches that the system trusts.
    System,
    /// Whoever answers: anybody in between can read and change everything.
    Anybody,
}

/// How to connect with TLS, and what to show to the other end.
///
/// # Errors
/// Names the flag and the file that cannot be used, and why.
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

/// Connects to other members. Without flags it trusts whom the system trusts, and shows nothing.
#[derive(Default)]
pub struct Dialer {
    flags: TlsFlags,
    /// Where connections are to come from, if not from wherever the system thinks best.
    local: Option<IpAddr>,
    /// Made when it is needed: without flags it is made of all that the system trusts.
    made: OnceLock<Result<Ready, String>>,
}

struct Ready {
    config: Live<Made<ClientConfig>>,
    judge: Judge,
}

impl Dialer {
    /// # Errors
    /// Names the flag and the file that cannot be used, and why.
    pub fn new(flags: &TlsFlags, local: Option<IpAddr>) -> Result<Self, String> {
        let dialer = Self { flags: flags.clone(), local, made: OnceLock::new() };
        if !flags.is_empty() || !flags.trusted_ca_file.as_os_str().is_empty() {
            dialer.made().map_err(Clone::clone)?;
        }
        Ok(dialer)
    }

    /// For whoever opens the connection.
    #[must_use]
    pub fn local(&self) -> Option<IpAddr> {
        self.local
    }

    fn made(&self) -> Result<&Ready, &String> {
        self.made.get_or_init(|| Ready::new(&self.flags)).as_ref()
    }

    /// Nothing before it was needed for the first time.
    pub(super) fn loaded(&self) -> Vec<Loaded> {
        match self.made.get() {
            Some(Ok(ready)) => loaded::at("members", &ready.config.now()),
            _ => Vec::new(),
        }
    }

    /// Does the handshake with the server that has this name, which its certificate must have, too.
    ///
    /// # Errors
    /// If there is no such server here.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<Stream> {
        let made = self.made().map_err(|why| io::Error::other(why.clone()))?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = Arc::clone(&made.config.now().value.config);
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        // Who was made to trust anybody has no rules either.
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

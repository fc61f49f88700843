//! Issues valid and defective test certificates, and connects with them.

use std::{
    fs, io,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{self, Poll},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use conclave_net::tls::{TlsFlags, TrustPolicy, client_config};
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use rustls::{
    ClientConfig, ClientConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    codegen::{Service, http::Uri},
    transport::{Channel, Endpoint},
};

use crate::{
    client::{TIMEOUT, connect_tcp},
    http1,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A CA and its output directory.
pub struct CertificateAuthority {
    /// The CA certificate.
    pub file: PathBuf,
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key.
#[derive(Clone, Debug)]
pub struct Issued {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub serial: Vec<u8>,
}

impl Issued {
    /// Refers to a certificate that was issued earlier, for presenting it. The serial is left empty.
    #[must_use]
    pub fn from_file(certificate: &Path) -> Self {
        Self { certificate: certificate.to_owned(), key: certificate.with_extension("key"), serial: Vec::new() }
    }
}

/// Options for a new certificate.
#[derive(Clone, Debug)]
pub struct CertOptions {
    pub common_name: &'static str,
    pub hosts: Vec<&'static str>,
    /// Start and end of validity, in days from now.
    pub days: (i32, i32),
    pub usages: Vec<ExtendedKeyUsagePurpose>,
    pub is_ca: bool,
}

impl Default for CertOptions {
    fn default() -> Self {
        Self {
            common_name: "somebody",
            hosts: vec!["127.0.0.1", "localhost"],
            days: (-1, 30),
            usages: vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            is_ca: false,
        }
    }
}

fn day(days: i32) -> SystemTime {
    let apart = DAY * days.unsigned_abs();
    if days < 0 { SystemTime::now() - apart } else { SystemTime::now() + apart }
}

impl CertOptions {
    fn params(&self, serial: &[u8]) -> Result<CertificateParams> {
        let mut params = CertificateParams::new(self.hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())?;
        (params.not_before, params.not_after) = (day(self.days.0).into(), day(self.days.1).into());
        params.serial_number = Some(SerialNumber::from_slice(serial));
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, self.common_name);
        params.extended_key_usages = self.usages.clone();
        if self.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages =
                vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        }
        Ok(params)
    }
}

/// Uses P-256, as the manual does. The default is P-384, whose handshakes cost several times as much.
fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

/// Returns a random serial that no tool reads as negative.
fn serial() -> Vec<u8> {
    let mut serial: [u8; 8] = rand::random();
    serial[0] = serial[0] & 0x3f | 0x40;
    serial.to_vec()
}

impl CertificateAuthority {
    /// `name` is its common name and the name of its file.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn new(dir: &Path, name: &'static str, days: (i32, i32)) -> Result<Self> {
        let options = CertOptions { common_name: name, hosts: Vec::new(), days, usages: Vec::new(), is_ca: true };
        let (params, key) = (options.params(&serial())?, new_key()?);
        let file = dir.join(format!("{name}.pem"));
        fs::write(&file, params.self_signed(&key)?.pem())?;
        Ok(Self { file, dir: dir.to_owned(), issuer: Issuer::new(params, key) })
    }

    /// Makes a certificate; `name` is the name of its files, which may be there already.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn issue(&self, name: &str, options: &CertOptions) -> Result<Issued> {
        self.issue_until(name, options, day(options.days.1))
    }

    /// Like [`Self::issue`], with an exact time of expiry.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn issue_until(&self, name: &str, options: &CertOptions, expiry: SystemTime) -> Result<Issued> {
        let (serial, key) = (serial(), new_key()?);
        let mut params = options.params(&serial)?;
        params.not_after = expiry.into();
        let certificate = params.signed_by(&key, &self.issuer)?;
        let issued = Issued {
            certificate: self.dir.join(format!("{name}.pem")),
            key: self.dir.join(format!("{name}.key")),
            serial,
        };
        fs::write(&issued.key, key.serialize_pem())?;
        fs::write(&issued.certificate, certificate.pem())?;
        Ok(issued)
    }

    /// Writes the list of the certificates that it revoked, in the form that etcd reads.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn revoke(&self, file: &Path, revoked: &[&Issued]) -> Result<()> {
        let one = |issued: &&Issued| RevokedCertParams {
            serial_number: SerialNumber::from_slice(&issued.serial),
            revocation_time: day(-1).into(),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: day(-1).into(),
            next_update: day(30).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(one).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        fs::write(file, list.signed_by(&self.issuer)?.der())?;
        Ok(())
    }
}

/// Returns a client config that presents `cert` and accepts any server.
pub(crate) fn client_config_with(cert: Option<&Issued>) -> Result<ClientConfig> {
    let mut config = client_config(&TlsFlags::default(), &TrustPolicy::Any, None).map_err(anyhow::Error::msg)?;
    if let Some(issued) = cert {
        let chain = CertificateDer::pem_file_iter(&issued.certificate)?.collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_file(&issued.key)?;
        let pair = CertifiedKey::from_der(chain, key, &conclave_net::tls::crypto_provider())?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
    }
    Ok(config)
}

/// Opens a TLS connection that presents `cert` and accepts any server.
///
/// # Errors
/// Fails if the server is unreachable.
pub fn open(address: SocketAddr, cert: Option<&Issued>) -> Result<StreamOwned<ClientConnection, TcpStream>> {
    let socket = connect_tcp(address, TIMEOUT)?;
    let session = ClientConnection::new(Arc::new(client_config_with(cert)?), ServerName::from(address.ip()))?;
    Ok(StreamOwned::new(session, socket))
}

/// Sends an HTTPS GET. Returns the response and the server's unverified certificate.
///
/// # Errors
/// Fails if the server rejects the client.
pub fn get(address: SocketAddr, path: &str, cert: Option<&Issued>) -> Result<(String, CertificateDer<'static>)> {
    let mut stream = open(address, cert)?;
    let response = http1::Connection::new(&mut stream).get(address, path)?;
    let head = format!("{}\n{}", response.status_line, response.headers.join("\n"));
    let response = format!("{head}\n\n{}", response.text()?);

    let server = stream.conn.peer_certificates().and_then(<[_]>::first).context("no certificate")?.clone().into_owned();
    anyhow::ensure!(response.starts_with("HTTP/1.1 "), "no HTTP response: {response:?}");
    Ok((response, server))
}

/// Opens a gRPC channel over TLS without verifying the server.
///
/// # Errors
/// Fails if the server rejects the client.
pub async fn connect(address: SocketAddr, cert: Option<&Issued>) -> Result<Channel> {
    let mut config = client_config_with(cert)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = Connector { address, tls: Arc::new(config).into() };
    // The connector handles TLS, so the endpoint uses `http`.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.origin(format!("https://{address}").parse()?);
    endpoint.connect_with_connector(connector).await.with_context(|| format!("connecting to {address} with TLS"))
}

struct Connector {
    address: SocketAddr,
    tls: TlsConnector,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<tokio::net::TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (address, tls) = (self.address, self.tls.clone());
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(tls.connect(ServerName::from(address.ip()), stream).await?))
        })
    }
}

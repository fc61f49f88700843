//! Finds out whether a member rejects the operator's certificate.
//!
//! In TLS 1.3, a server's alert arrives after the client's handshake has ended. A gRPC client often misses it, because
//! its next write fails first. It then sees the same closed connection as from a member that is starting or stopping.

use std::sync::Arc;

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::{Credentials, failure::tls_error, query::DEADLINE};

/// The first bytes of an HTTP/2 client (RFC 9113, 3.4). A member that has accepted the certificate answers them at once.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Returns whether the member at `url` answers a new handshake with an alert.
pub(super) async fn rejects_certificate(url: &str, credentials: &Credentials) -> bool {
    let attempt = async {
        let name = ServerName::try_from(credentials.host.clone()).ok()?;
        let connector = TlsConnector::from(Arc::new(client_config(credentials)?));
        let socket = TcpStream::connect(url.strip_prefix("https://")?).await.ok()?;
        let mut stream = connector.connect(name, socket).await.ok()?;

        // The alert can still be read after a failed write.
        _ = stream.write_all(PREFACE).await;
        stream.read_u8().await.err()
    };
    let error = tokio::time::timeout(DEADLINE, attempt).await.ok().flatten();
    error.is_some_and(|error| matches!(tls_error(&error), Some(rustls::Error::AlertReceived(_))))
}

fn client_config(credentials: &Credentials) -> Option<ClientConfig> {
    let certificates = |pem: &str| CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect::<Vec<_>>();
    let key = PrivateKeyDer::from_pem_slice(credentials.key.as_bytes()).ok()?;
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(certificates(&credentials.trusted));

    let builder = ClientConfig::builder_with_provider(Arc::new(conclave_net::tls::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().ok()?.with_root_certificates(trusted);
    builder.with_client_auth_cert(certificates(&credentials.certificate), key).ok()
}

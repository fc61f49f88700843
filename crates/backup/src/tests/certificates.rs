//! The real cloud clients against a TLS server on loopback.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::Arc,
};

use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};

use super::stores::open;
use crate::{Access, BackupError, ErrorKind, cloud::Cloud};

/// A certificate that is its own CA, as `openssl req -x509` makes.
fn authority(host: &str) -> CertificateParams {
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn self_signed(params: &CertificateParams) -> (Certificate, KeyPair) {
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap(), key)
}

/// Answers one request with status 404, and returns its URL.
fn serve((certificate, key): &(Certificate, KeyPair)) -> String {
    let config = ServerConfig::builder_with_provider(Arc::new(conclave_net::tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::try_from(key.serialize_der()).unwrap())
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let connection = ServerConnection::new(Arc::new(config)).unwrap();
        let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
        // Both steps fail if the client rejects the certificate.
        BufReader::new(&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
        let _ = stream.write_all(b"HTTP/1.1 404 X\r\ncontent-length: 0\r\n\r\n");
    });
    url
}

/// Asks a store that presents `presented` for an object, with `trusted` as `--store-cacert`.
async fn ask(cloud: Cloud, presented: &(Certificate, KeyPair), trusted: &Certificate) -> Result<(), BackupError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, trusted.pem()).unwrap();
    let access = Access { endpoint: serve(presented), cacert: file.path().display().to_string(), ..Access::default() };
    open(cloud, &access, &access.endpoint, &[])?.head("x").await.map(drop)
}

#[tokio::test]
async fn a_store_is_trusted_by_its_own_certificate_or_by_its_ca() {
    let own = self_signed(&authority("127.0.0.1"));
    let (ca, ca_key) = self_signed(&authority("ca"));
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let issued = (params.signed_by(&key, &Issuer::new(authority("ca"), ca_key)).unwrap(), key);

    for cloud in [Cloud::S3, Cloud::Gcs, Cloud::Azure] {
        ask(cloud, &own, &own.0).await.unwrap();
        ask(cloud, &issued, &ca).await.unwrap();
    }
}

#[tokio::test]
async fn each_defect_of_a_certificate_has_its_own_hint() {
    let stranger = self_signed(&authority("127.0.0.1"));
    let misnamed = self_signed(&authority("store.test"));
    let mut outdated = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    outdated.not_after = rcgen::date_time_ymd(2020, 1, 1);

    for (presented, hint) in
        [(&stranger, "is not trusted"), (&misnamed, "is for another host"), (&self_signed(&outdated), "has expired")]
    {
        let error = ask(Cloud::S3, presented, &misnamed.0).await.unwrap_err();
        assert!(error.hints[0].contains(hint), "{error}");
    }
}

#[tokio::test]
async fn verification_can_be_skipped() {
    let endpoint = serve(&self_signed(&authority("store.test")));
    let access = Access { endpoint, skip_tls_verify: true, ..Access::default() };
    assert!(open(Cloud::S3, &access, &access.endpoint, &[]).unwrap().head("x").await.unwrap().is_none());
}

#[tokio::test]
async fn a_store_without_tls_is_recognized() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let access = Access { endpoint: format!("https://{}", listener.local_addr().unwrap()), ..Access::default() };
    // The thread returns the socket, so that it stays open until the client has read the response.
    let _server = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        socket.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        socket
    });
    let error = open(Cloud::S3, &access, &access.endpoint, &[]).unwrap().head("x").await.unwrap_err();
    assert!(error.hints[0].contains("does not speak TLS"), "{error}");
}

#[test]
fn a_file_without_certificates_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let access = Access { cacert: file.path().display().to_string(), ..Access::default() };
    let error = open(Cloud::S3, &access, "https://store.test", &[]).unwrap_err();
    assert!(error.kind == ErrorKind::InvalidOption && error.text().starts_with("--store-cacert"), "{error}");
}

//! An in-memory TLS handshake in which each side uses the files of a Secret.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Secret;
use rustls::{
    ClientConfig, ClientConnection, Error, RootCertStore, ServerConfig, ServerConnection,
    client::verify_server_name,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{ParsedCertificate, WebPkiClientVerifier},
    time_provider::TimeProvider,
};

#[derive(Debug)]
struct Clock(u64);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0)))
    }
}

fn certificates(secret: &Secret, name: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(&secret.data.as_ref().unwrap()[name].0).collect::<Result<_, _>>().unwrap()
}

fn key(secret: &Secret) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_slice(&secret.data.as_ref().unwrap()["tls.key"].0).unwrap()
}

fn trusted(secret: &Secret) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    assert_eq!(roots.add_parsable_certificates(certificates(secret, "ca.crt")).1, 0);
    roots
}

/// Checks that both sides accept each other when the client connects to `host`.
pub(crate) fn handshake(now_s: u64, client: &Secret, server: &Secret, host: &str) -> Result<(), Error> {
    let provider = Arc::new(conclave_net::tls::crypto_provider());
    let client = ClientConfig::builder_with_details(Arc::clone(&provider), Arc::new(Clock(now_s)))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(trusted(client))
        .with_client_auth_cert(certificates(client, "tls.crt"), key(client))?;
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(trusted(server)), Arc::clone(&provider));
    let server = ServerConfig::builder_with_details(provider, Arc::new(Clock(now_s)))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(certificates(server, "tls.crt"), key(server))?;
    let mut client = ClientConnection::new(Arc::new(client), ServerName::try_from(host.to_owned()).unwrap())?;
    let mut server = ServerConnection::new(Arc::new(server))?;
    while client.is_handshaking() || server.is_handshaking() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        let mut wire = &wire[..];
        while !wire.is_empty() {
            server.read_tls(&mut wire).unwrap();
            server.process_new_packets()?;
        }
        let mut wire = Vec::new();
        server.write_tls(&mut wire).unwrap();
        let mut wire = &wire[..];
        while !wire.is_empty() {
            client.read_tls(&mut wire).unwrap();
            client.process_new_packets()?;
        }
    }
    Ok(())
}

pub(crate) fn has_name(secret: &Secret, host: &str) -> bool {
    let certificates = certificates(secret, "tls.crt");
    let name = ServerName::try_from(host).unwrap();
    verify_server_name(&ParsedCertificate::try_from(&certificates[0]).unwrap(), &name).is_ok()
}

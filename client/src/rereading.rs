//! Makes a TLS configuration follow its files, which are renewed while a program runs. `conclavectl` shares this.

use std::{
    fmt,
    path::Path,
    sync::{Arc, Mutex},
};

use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    sign::CertifiedKey,
};

use crate::locked;

/// Makes each handshake verify the server with what `load` then reads from `files`.
///
/// # Errors
/// Fails if `load` fails now. After a later failure, as during a renewal, its last result is used.
pub fn trust<E: fmt::Display>(
    config: &mut ClientConfig,
    files: &[&Path],
    load: impl Fn() -> Result<Arc<dyn ServerCertVerifier>, E> + Send + Sync + 'static,
) -> Result<(), E> {
    config.dangerous().set_certificate_verifier(Rereading::new(files, load)?);
    // A resumed session would go on with the former certificates.
    config.resumption = Resumption::disabled();
    Ok(())
}

/// Makes each handshake present the certificate of the configuration that `load` returns then.
///
/// # Errors
/// Same as [`trust`].
pub fn identity<E: fmt::Display>(
    config: &mut ClientConfig,
    files: &[&Path],
    load: impl Fn() -> Result<ClientConfig, E> + Send + Sync + 'static,
) -> Result<(), E> {
    config.client_auth_cert_resolver =
        Rereading::new(files, move || load().map(|loaded| loaded.client_auth_cert_resolver))?;
    Ok(())
}

struct Rereading<T> {
    load: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    last: Mutex<T>,
    /// False for a pipe, which can be read only once.
    can_reread: bool,
}

impl<T: Clone> Rereading<T> {
    fn new<E: fmt::Display>(
        files: &[&Path],
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, E> {
        let can_reread = files.iter().all(|file| file.is_file());
        let last = Mutex::new(load()?);
        Ok(Arc::new(Self { load: Box::new(move || load().map_err(|error| error.to_string())), last, can_reread }))
    }

    fn reread(&self) -> T {
        if !self.can_reread {
            return self.last();
        }
        match (self.load)() {
            Ok(loaded) => *locked(&self.last) = loaded,
            Err(error) => tracing::warn!(error, "cannot reread TLS files; using their former contents"),
        }
        self.last()
    }

    fn last(&self) -> T {
        locked(&self.last).clone()
    }
}

impl<T> fmt::Debug for Rereading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rereading")
    }
}

impl ResolvesClientCert for Rereading<Arc<dyn ResolvesClientCert>> {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.reread().resolve(issuers, schemes)
    }

    fn has_certs(&self) -> bool {
        self.last().has_certs()
    }
}

impl ServerCertVerifier for Rereading<Arc<dyn ServerCertVerifier>> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.reread().verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.last().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.last().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.last().supported_verify_schemes()
    }
}

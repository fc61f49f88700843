//! TLS settings from PEM files.
#![allow(deprecated, reason = "rustls deprecates its provider for ring from 0.23.48 on")]

use std::{fmt::Display, fs, path::Path, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::{WantsClientCert, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::ring::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::{Error, Options, rereading};

impl Options {
    /// Uses TLS and trusts the CA certificates in a PEM file, which is read again for each connection.
    ///
    /// # Errors
    /// [`Error::BadArgument`] if the file cannot be read or holds no valid certificate.
    pub fn tls_from_pem(self, ca: impl AsRef<Path>) -> Result<Self, Error> {
        Ok(self.tls(trusting(ca.as_ref())?))
    }

    /// Like [`tls_from_pem`](Self::tls_from_pem), and presents a client certificate. Renewed files need no restart.
    ///
    /// # Errors
    /// [`Error::BadArgument`] if a file cannot be used, or the key does not match the certificate.
    pub fn mutual_tls_from_pem(
        self,
        ca: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, Error> {
        let files = [certificate.as_ref(), key.as_ref()];
        let [certificate, key] = files.map(Path::to_owned);
        let mut config = trusting(ca.as_ref())?;
        rereading::identity(&mut config, &files, move || presenting(&certificate, &key))?;
        Ok(self.tls(config))
    }
}

/// Starts a configuration that trusts no server.
fn builder() -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    builder
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_root_certificates(RootCertStore::empty())
}

fn trusting(ca: &Path) -> Result<ClientConfig, Error> {
    let path = ca.to_owned();
    let mut config = builder().with_no_client_auth();
    rereading::trust(&mut config, &[ca], move || verifier(&path))?;
    Ok(config)
}

fn presenting(certificate: &Path, key: &Path) -> Result<ClientConfig, Error> {
    let private =
        PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|_| unusable(key, "no unencrypted private key found"))?;
    builder().with_client_auth_cert(certificates(certificate)?, private).map_err(|error| unusable(key, error))
}

fn verifier(ca: &Path) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(|error| unusable(ca, error))?;
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(default_provider())).build();
    Ok(verifier.map_err(|error| unusable(ca, error))?)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(&read(path)?)
        .collect::<Result<_, _>>()
        .map_err(|error| unusable(path, error))?;
    if found.is_empty() { Err(unusable(path, "no certificate found")) } else { Ok(found) }
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let bytes = fs::read(path).map_err(|error| unusable(path, error))?;
    // A bundle of concatenated files can have a byte order mark before each certificate.
    Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "").into_bytes())
}

fn unusable(path: &Path, reason: impl Display) -> Error {
    Error::BadArgument(format!("cannot use the PEM file {}: {reason}", path.display()))
}

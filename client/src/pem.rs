//! TLS settings from PEM files.

use std::{fmt::Display, fs, path::Path, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::WantsClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use crate::{Error, Options};

impl Options {
    /// Uses TLS and trusts the CA certificates in a PEM file.
    ///
    /// # Errors
    /// [`Error::BadArgument`] if the file cannot be read or holds no valid certificate.
    pub fn tls_from_pem(self, ca: impl AsRef<Path>) -> Result<Self, Error> {
        Ok(self.tls(with_roots(ca.as_ref())?.with_no_client_auth()))
    }

    /// Like [`tls_from_pem`](Self::tls_from_pem), and presents a client certificate.
    ///
    /// # Errors
    /// [`Error::BadArgument`] if a file cannot be used, or the key does not match the certificate.
    pub fn mutual_tls_from_pem(
        self,
        ca: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, Error> {
        let key = key.as_ref();
        let private = PrivateKeyDer::from_pem_slice(&read(key)?)
            .map_err(|_| unusable(key, "no unencrypted private key found"))?;
        let config = with_roots(ca.as_ref())?.with_client_auth_cert(certificates(certificate.as_ref())?, private);
        Ok(self.tls(config.map_err(|error| unusable(key, error))?))
    }
}

fn with_roots(ca: &Path) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(|error| unusable(ca, error))?;
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Ok(builder.with_safe_default_protocol_versions().expect("ring supports them").with_root_certificates(roots))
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

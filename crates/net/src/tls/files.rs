//! Loads certificate, key and CA files. Errors name the file's flag.

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    InconsistentKeys,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    sign::{CertifiedKey, SigningKey},
};

use super::{certificate::CertificateInfo, der, ecdsa, error::TlsError, leaf::Leaf, loaded::Certificate};

/// Maximum file size. A CRL may have a hundred thousand 40-byte entries.
const MAX_BYTES: u64 = 16 << 20;

/// A file, and the flag that names it.
#[derive(Clone)]
pub struct File {
    pub flag: String,
    pub path: PathBuf,
    /// The content, if a setting holds it in place of a path.
    embedded: Option<Arc<[u8]>>,
}

/// Omits the content, which may be a private key.
impl std::fmt::Debug for File {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("File").field("flag", &self.flag).field("path", &self.path).finish_non_exhaustive()
    }
}

/// A certificate and its key.
#[derive(Clone, Debug)]
pub struct Pair {
    pub certificate: File,
    pub key: File,
}

impl File {
    /// `flag` includes its leading dashes.
    #[must_use]
    pub fn new(flag: &str, path: &Path) -> Self {
        Self { flag: flag.to_owned(), path: path.to_owned(), embedded: None }
    }

    /// A file whose content is the value of `setting`, as in a kubeconfig.
    #[must_use]
    pub fn embedded(setting: &str, content: &[u8]) -> Self {
        Self { flag: setting.to_owned(), path: PathBuf::new(), embedded: Some(content.into()) }
    }

    /// Returns an error that names this file and its flag.
    #[must_use]
    pub fn fail(&self, reason: impl std::fmt::Display) -> TlsError {
        if self.embedded.is_some() {
            return TlsError::Embedded { setting: self.flag.clone(), reason: reason.to_string() };
        }
        TlsError::File { flag: self.flag.clone(), path: self.path.clone(), reason: reason.to_string() }
    }

    pub(super) fn read(&self) -> Result<Vec<u8>, TlsError> {
        if let Some(content) = &self.embedded {
            return Ok(content.to_vec());
        }
        let mut bytes = Vec::new();
        let file = fs::File::open(&self.path).map_err(|error| self.fail(error))?;
        let read = file.take(MAX_BYTES + 1).read_to_end(&mut bytes).map_err(|error| self.fail(error))?;
        if read as u64 > MAX_BYTES { Err(self.fail("the file is larger than 16 MiB")) } else { Ok(bytes) }
    }

    /// The content without byte order marks, indentation and trailing white space.
    pub(super) fn pem_text(&self) -> Result<String, TlsError> {
        let text = String::from_utf8_lossy(&self.read()?).replace('\u{feff}', "");
        Ok(text.split(['\r', '\n']).flat_map(|line| [line.trim(), "\n"]).collect())
    }

    /// Loads the first private key. As in Go, its content decides the format, not its PEM label.
    fn private_key(&self, provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, TlsError> {
        let (_, bytes) = der::pem(&self.pem_text()?, "PRIVATE KEY")
            .filter(|(label, _)| !label.starts_with("ENCRYPTED"))
            .ok_or_else(|| self.fail("the file has no private key in PEM form, or the key is encrypted"))?;

        // Try ring first. It cannot load P-521 keys, or EC keys that are stored without their public half.
        let key = PrivateKeyDer::try_from(bytes.clone()).ok();
        key.and_then(|key| provider.key_provider.load_private_key(key).ok())
            .or_else(|| Some(Arc::new(ecdsa::PrivateKey::from_der(&bytes)?)))
            .ok_or_else(|| self.fail("unsupported key; use RSA of 2048 to 4096 bits, P-256, P-384, P-521 or Ed25519"))
    }

    /// Returns the file's certificates. Fails if it has none.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.pem_text()?.as_bytes()).collect();
        let certificates = certificates.map_err(|error| self.fail(format!("it is damaged: {error}")))?;
        if certificates.is_empty() {
            Err(self.fail("the file has no certificate in PEM form"))
        } else {
            Ok(certificates)
        }
    }

    /// Returns the certificate's common name, if any.
    ///
    /// # Errors
    /// Fails if the file holds no valid certificate.
    pub fn common_name(&self) -> Result<Option<String>, TlsError> {
        let info = CertificateInfo::read(&self.certificates()?[0]).map_err(|reason| self.fail(reason))?;
        Ok(Some(info.caller.common_name).filter(|name| !name.is_empty()))
    }

    /// Describes the first certificate of a chain.
    pub(super) fn describe_leaf(&self) -> Result<Vec<Certificate>, TlsError> {
        self.describe(&self.certificates()?[..1], /* is_ca */ false)
    }

    /// Describes `certificates`, which were read from this file.
    pub(super) fn describe(
        &self,
        certificates: &[CertificateDer<'_>],
        is_ca: bool,
    ) -> Result<Vec<Certificate>, TlsError> {
        let read =
            |certificate| Certificate::read(self.path.clone(), certificate, is_ca).map_err(|reason| self.fail(reason));
        certificates.iter().map(read).collect()
    }

    /// The trusted certificates. One that is not a CA is trusted only for itself.
    pub(super) fn ca_certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let certificates = self.certificates()?;
        let info = certificates
            .iter()
            .map(CertificateInfo::read)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|reason| self.fail(reason))?;
        if !info.iter().any(|certificate| certificate.is_ca) {
            let file = self.path.display();
            tracing::warn!(target: "conclave", %file, "trusted file has no CA; only the certificates in it are accepted");
        }
        info.iter().filter(|certificate| certificate.has_weak_key).for_each(CertificateInfo::warn_of_weak_key);

        // One valid certificate is enough, because the file may hold an expired CA during a rotation.
        let now = UnixTime::now();
        match info[0].check_time(now) {
            Err(reason) if info.iter().all(|certificate| certificate.check_time(now).is_err()) => {
                Err(self.fail(reason))
            }
            _ => Ok(certificates),
        }
    }
}

impl Pair {
    /// Loads the pair, checking that the certificate is currently valid and matches the key.
    pub(super) fn load(&self, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, TlsError> {
        let certificates = self.certificate.certificates()?;
        let info = CertificateInfo::read(&certificates[0]).map_err(|reason| self.certificate.fail(reason))?;
        info.check_time(UnixTime::now()).map_err(|reason| self.certificate.fail(reason))?;

        let key = self.key.private_key(provider)?;
        // webpki rejects some certificates that Go accepts, so the key is compared with a rewritten copy.
        let leaf = Leaf::new(&certificates[0]).map_err(|error| self.certificate.fail(error))?.der;
        CertifiedKey::new(vec![leaf], Arc::clone(&key)).keys_match().map_err(|error| match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => self.key.fail(format!(
                "the key does not match {} {}",
                self.certificate.flag,
                self.certificate.path.display()
            )),
            error => self.certificate.fail(error),
        })?;
        Ok(Arc::new(CertifiedKey::new(certificates, key)))
    }

    pub(super) fn paths(&self) -> [PathBuf; 2] {
        [self.certificate.path.clone(), self.key.path.clone()]
    }
}

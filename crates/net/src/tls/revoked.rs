//! Certificate revocation lists. As in etcd, only serial numbers are compared; the issuer and the list's date are
//! ignored.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Weak},
};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};
use x509_parser::{prelude::FromDer, revocation_list::CertificateRevocationList};

use super::{
    certificate::{CertificateInfo, trimmed},
    error::{InvalidCertificate, TlsError},
    files::File,
};
use crate::reload::Live;

/// The chain of an open connection, and the list that may revoke it later.
pub(super) struct RevocationCheck {
    list: Arc<Live<Revoked>>,
    chain: Vec<CertificateDer<'static>>,
    /// The version of the list that last accepted the chain.
    accepted_by: Weak<Revoked>,
    is_logged: bool,
}

impl RevocationCheck {
    pub(super) fn new(list: Arc<Live<Revoked>>, chain: &[CertificateDer<'_>]) -> Self {
        let chain = chain.iter().map(|certificate| certificate.clone().into_owned()).collect();
        Self { list, chain, accepted_by: Weak::new(), is_logged: false }
    }

    /// Checks the chain again if the list has changed. While the file is unreadable, the last valid list applies.
    pub(super) fn repeat(&mut self) -> Result<(), InvalidCertificate> {
        let list = &self.list.recent().value;
        if self.accepted_by.as_ptr() == Arc::as_ptr(list) {
            return Ok(());
        }

        let verdict = list.check(&self.chain);
        match &verdict {
            Ok(()) => self.accepted_by = Arc::downgrade(list),
            Err(_) if self.is_logged => {}
            Err(reason) => {
                self.is_logged = true;
                tracing::warn!(target: "conclave", error = %reason, "closing an open connection");
            }
        }
        verdict
    }
}

impl fmt::Debug for RevocationCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevocationCheck").finish_non_exhaustive()
    }
}

/// The revoked serial numbers.
#[derive(Debug)]
pub(super) struct Revoked(BTreeSet<Vec<u8>>);

impl Revoked {
    pub(super) fn load(file: &File) -> Result<Self, TlsError> {
        let bytes = file.read()?;
        let in_pem: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(file.pem_text()?.as_bytes()).collect();
        let lists = match in_pem {
            Ok(lists) if !lists.is_empty() => lists,
            // Fall back to DER, the only format that etcd accepts.
            _ => vec![CertificateRevocationListDer::from(&bytes[..])],
        };
        let mut revoked = BTreeSet::new();
        for list in &lists {
            let (_, parsed) = CertificateRevocationList::from_der(list)
                .map_err(|error| file.fail(format!("not a certificate revocation list: {error}")))?;
            revoked.extend(parsed.iter_revoked_certificates().map(|entry| trimmed(entry.raw_serial())));
        }
        Ok(Self(revoked))
    }

    /// Fails if any certificate in the chain is revoked.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), InvalidCertificate> {
        for certificate in chain {
            let info = CertificateInfo::read(certificate)?;
            if self.0.contains(&info.serial) {
                return Err(InvalidCertificate::Revoked { subject: info.subject });
            }
        }
        Ok(())
    }
}

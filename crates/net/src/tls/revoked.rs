//! Certificate revocation lists. As in etcd, only serial numbers are compared; the issuer and the list's date are
//! ignored.

use std::collections::BTreeSet;

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};
use x509_parser::{prelude::FromDer, revocation_list::CertificateRevocationList};

use super::{
    certificate::{CertificateInfo, trimmed},
    error::{InvalidCertificate, TlsError},
    files::File,
};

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

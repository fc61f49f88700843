//! Reads and writes the contents of a certificate Secret.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use k8s_openapi::{ByteString, api::core::v1::Secret};
use ring::digest::{SHA256, digest};
use x509_parser::{extensions::GeneralName, pem::Pem};

use super::authority::Pair;
use crate::{
    manifest::{CERTIFICATE, KEY, TRUSTED},
    plan::{CaFingerprint, CertificateSet},
};

/// The parsed fields of a certificate.
pub(super) struct CertificateInfo {
    /// SHA-256 of the whole certificate.
    pub(super) fingerprint: [u8; 32],
    pub(super) name: String,
    /// The name of the issuing CA.
    pub(super) issuer: String,
    pub(super) begins_s: u64,
    pub(super) ends_s: u64,
    hosts: BTreeSet<String>,
}

impl CertificateInfo {
    /// Parses the first certificate in `text`.
    pub(super) fn read(text: &str) -> Option<Self> {
        let pem = Pem::iter_from_buffer(text.as_bytes()).next()?.ok()?;
        let certificate = pem.parse_x509().ok()?;
        let name = |name: &x509_parser::x509::X509Name<'_>| {
            name.iter_common_name().last().and_then(|name| name.as_str().ok()).unwrap_or_default().to_owned()
        };
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let names = certificate.subject_alternative_name().ok()?.map(|names| &names.value.general_names);
        Some(Self {
            fingerprint: digest(&SHA256, &pem.contents).as_ref().try_into().expect("SHA-256 has 32 bytes"),
            name: name(certificate.subject()),
            issuer: name(certificate.issuer()),
            begins_s: seconds(certificate.validity().not_before),
            ends_s: seconds(certificate.validity().not_after),
            hosts: names.into_iter().flatten().filter_map(host).collect(),
        })
    }

    /// Returns whether less than a third of the lifetime remains.
    pub(super) fn needs_renewal(&self, now_s: u64) -> bool {
        self.ends_s.saturating_sub(now_s) < self.ends_s.saturating_sub(self.begins_s) / 3
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            Some(ipv4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}

/// A certificate and key to present, with the CAs to trust.
pub(super) struct TlsIdentity {
    /// The CA certificates.
    pub(super) trusted: BTreeMap<CaFingerprint, String>,
    pub(super) pair: Pair,
    pub(super) info: CertificateInfo,
    signed_by: CaFingerprint,
}

impl TlsIdentity {
    /// Parses a Secret. Returns `None` if its certificate must be reissued: it is unreadable or expired, or its issuer
    /// is not among the Secret's trusted CAs.
    pub(super) fn read(secret: &Secret, now_s: u64) -> Option<Self> {
        let pair = Pair { certificate: text(secret, CERTIFICATE)?, key: text(secret, KEY)? };
        let info = CertificateInfo::read(&pair.certificate).filter(|info| now_s < info.ends_s)?;

        let mut trusted = BTreeMap::new();
        let mut signed_by = None;
        for pem in text(secret, TRUSTED)?.split_inclusive("-----END CERTIFICATE-----").map(str::trim) {
            let Some(ca) = CertificateInfo::read(pem) else { continue };
            let fingerprint = CaFingerprint(ca.fingerprint);
            if ca.name == info.issuer {
                signed_by = Some(fingerprint);
            }
            trusted.insert(fingerprint, format!("{pem}\n"));
        }
        Some(Self { trusted, pair, signed_by: signed_by?, info })
    }

    pub(super) fn certificate_set(&self) -> CertificateSet {
        CertificateSet { trusted: self.trusted.keys().copied().collect(), signed_by: self.signed_by }
    }

    pub(super) fn has_hosts(&self, hosts: &BTreeSet<String>) -> bool {
        self.info.hosts == *hosts
    }
}

/// Returns the data of a Secret that holds `pair` and `trusted`.
pub(super) fn data(trusted: &BTreeMap<CaFingerprint, String>, pair: &Pair) -> BTreeMap<String, ByteString> {
    let trusted = trusted.values().map(String::as_str).collect();
    let texts = [(TRUSTED, trusted), (CERTIFICATE, pair.certificate.clone()), (KEY, pair.key.clone())];
    texts.into_iter().map(|(name, text)| (name.to_owned(), ByteString(text.into_bytes()))).collect()
}

/// Returns the Secret's entry `name` as text.
pub(super) fn text(secret: &Secret, name: &str) -> Option<String> {
    String::from_utf8(secret.data.as_ref()?.get(name)?.0.clone()).ok()
}

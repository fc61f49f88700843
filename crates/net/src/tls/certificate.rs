//! Parses the relevant fields of a certificate.

use std::{net::IpAddr, sync::Arc};

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    public_key::PublicKey,
};

use super::error::InvalidCertificate;

/// An RSA key with a shorter modulus, of fewer than 2048 bits, is weak.
const MIN_RSA_BYTES: usize = 2048 / 8;

/// A client's identity, certified by a trusted CA.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The last common name of the subject; empty if there is none.
    pub common_name: String,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
    /// Set by `--client-cert-auth`: the common name is the user if the client sends no token.
    pub is_user: bool,
}

/// A request extension for TLS connections. Holds the client's identity if client certificates are required.
#[derive(Clone, Debug)]
pub struct PresentedCertificate(pub Option<Arc<Caller>>);

impl PresentedCertificate {
    /// Returns the user name, if the certificate authenticates a user.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.0.as_ref().filter(|caller| caller.is_user).map(|caller| caller.common_name.as_str())
    }
}

/// One end of a certificate's validity period.
#[derive(Clone, Debug)]
struct ValidityBound {
    unix_seconds: i64,
    /// For error messages.
    text: String,
}

/// A parsed certificate.
#[derive(Clone, Debug)]
pub(super) struct CertificateInfo {
    pub(super) caller: Caller,
    /// Without leading zeros.
    pub(super) serial: Vec<u8>,
    not_before: ValidityBound,
    not_after: ValidityBound,
    pub(super) is_ca: bool,
    /// The key is RSA, with fewer than 2048 bits.
    pub(super) has_weak_key: bool,
    pub(super) for_servers: bool,
    pub(super) for_clients: bool,
    pub(super) subject: String,
}

impl CertificateInfo {
    pub(super) fn read(certificate: &CertificateDer<'_>) -> Result<Self, InvalidCertificate> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|error| InvalidCertificate::Malformed(error.to_string()))?;
        let mut caller = Caller::default();
        // As in Go, the last common name wins.
        if let Some(name) = parsed.subject().iter_common_name().last() {
            caller.common_name = name.as_str().unwrap_or_default().to_owned();
        }

        // Without an extended key usage, a certificate is valid for both roles.
        let mut for_servers = true;
        let mut for_clients = true;
        for extension in parsed.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    names.general_names.iter().for_each(|name| match name {
                        GeneralName::DNSName(name) => caller.dns_names.push((*name).to_owned()),
                        GeneralName::IPAddress(bytes) => caller.addresses.extend(address(bytes)),
                        _ => {}
                    })
                }
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    for_servers = usage.any || usage.server_auth;
                    for_clients = usage.any || usage.client_auth;
                }
                _ => {}
            }
        }

        let has_weak_key =
            matches!(parsed.public_key().parsed(), Ok(PublicKey::RSA(key)) if key.modulus.len() < MIN_RSA_BYTES);
        // Old CAs use version 1 (encoded as 0), which has no extension to mark them.
        let is_version_1 = parsed.version().0 == 0;
        let may_sign_certificates =
            parsed.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        let validity = parsed.validity();
        Ok(Self {
            caller,
            serial: trimmed(parsed.raw_serial()),
            not_before: ValidityBound {
                unix_seconds: validity.not_before.timestamp(),
                text: validity.not_before.to_string(),
            },
            not_after: ValidityBound {
                unix_seconds: validity.not_after.timestamp(),
                text: validity.not_after.to_string(),
            },
            is_ca: (parsed.is_ca() || is_version_1) && may_sign_certificates,
            has_weak_key,
            for_servers,
            for_clients,
            subject: parsed.subject().to_string(),
        })
    }

    pub(super) fn warn_of_weak_key(&self) {
        tracing::warn!(target: "conclave", subject = self.subject, "certificate has an RSA key below 2048 bits; replace it");
    }

    /// Returns the expiry time in Unix seconds.
    pub(super) fn not_after(&self) -> i64 {
        self.not_after.unix_seconds
    }

    /// Checks that the certificate is valid at `now`.
    pub(super) fn check_time(&self, now: UnixTime) -> Result<(), InvalidCertificate> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now > self.not_after.unix_seconds {
            Err(InvalidCertificate::Expired { subject: self.subject.clone(), time: self.not_after.text.clone() })
        } else if now < self.not_before.unix_seconds {
            Err(InvalidCertificate::NotYetValid { subject: self.subject.clone(), time: self.not_before.text.clone() })
        } else {
            Ok(())
        }
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        return Some(IpAddr::from(four));
    }
    <[u8; 16]>::try_from(bytes).ok().map(|sixteen| IpAddr::from(sixteen).to_canonical())
}

/// Strips leading zeros, so that equal serial numbers compare equal.
pub(super) fn trimmed(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}

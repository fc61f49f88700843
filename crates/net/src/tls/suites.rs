//! Supported cipher suites and TLS versions.

use std::sync::Arc;

use rustls::{
    CipherSuite, SupportedProtocolVersion,
    crypto::{CryptoProvider, ring},
    version::{TLS12, TLS13},
};

use crate::tls::{TlsError, TlsFlags, TlsVersions};

/// Go's names for the supported TLS 1.2 suites, including legacy aliases.
const SUITES: [(&str, CipherSuite); 8] = [
    ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
];

/// Names that Go accepts but that have no effect. TLS 1.3 suites are not configurable, as in Go; the rest are insecure
/// and unsupported.
const WITHOUT_EFFECT: [&str; 19] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
];

pub(super) fn versions(flags: &TlsFlags) -> Vec<&'static SupportedProtocolVersion> {
    match flags.versions {
        TlsVersions::Both => vec![&TLS13, &TLS12],
        TlsVersions::Only12 => vec![&TLS12],
        TlsVersions::Only13 => vec![&TLS13],
    }
}

/// Returns the cryptography behind every TLS connection of the programs.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange, but it is the one crypto library that we link")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Returns a crypto provider with the configured suites.
pub(super) fn provider(flags: &TlsFlags) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider =
        CryptoProvider { signature_verification_algorithms: super::algorithms::SUPPORTED, ..crypto_provider() };
    if flags.cipher_suites.is_empty() {
        return Ok(Arc::new(provider));
    }

    let mut wanted = Vec::new();
    for name in &flags.cipher_suites {
        match SUITES.iter().find(|(known, _)| known == name) {
            Some((_, suite)) => wanted.push(*suite),
            None if WITHOUT_EFFECT.contains(&&name[..]) => {}
            None => return Err(TlsError::UnknownSuite(name.clone())),
        }
    }

    provider.cipher_suites.retain(|suite| suite.tls13().is_some() || wanted.contains(&suite.suite()));
    // Prefer TLS 1.3 suites, then the configured order.
    provider
        .cipher_suites
        .sort_by_key(|suite| wanted.iter().position(|id| *id == suite.suite()).map_or(0, |at| at + 1));
    if flags.versions == TlsVersions::Only12 && wanted.is_empty() {
        let known: Vec<_> = SUITES.iter().map(|(name, _)| *name).collect();
        return Err(TlsError::NoSupportedSuite { supported: known.join(", ") });
    }
    Ok(Arc::new(provider))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn with(names: &[&str], versions: TlsVersions) -> Result<Vec<CipherSuite>, TlsError> {
        let cipher_suites = names.iter().map(|name| (*name).to_owned()).collect();
        let flags = TlsFlags { cipher_suites, versions, ..TlsFlags::default() };
        Ok(provider(&flags)?.cipher_suites.iter().filter(|one| one.tls13().is_none()).map(|one| one.suite()).collect())
    }

    #[test]
    fn go_cipher_suite_names_are_accepted() {
        assert_eq!(with(&[], TlsVersions::Both).unwrap().len(), 6);
        let both = ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"];
        let expected = [SUITES[7].1, SUITES[4].1];
        assert_eq!(with(&both, TlsVersions::Both).unwrap(), expected, "in this order");
        assert_eq!(with(&["TLS_RSA_WITH_AES_128_CBC_SHA"], TlsVersions::Both).unwrap(), []);
        assert!(
            with(&["TLS_RSA_WITH_AES_128_CBC_SHA"], TlsVersions::Only12)
                .unwrap_err()
                .to_string()
                .contains("no supported suite")
        );
        assert_eq!(with(&["x"], TlsVersions::Both).unwrap_err().to_string(), "unexpected TLS cipher suite \"x\"");
    }
}

//! Certificate checks beyond chain verification.

use std::{
    net::IpAddr,
    sync::{Arc, Once},
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use rustls::pki_types::{CertificateDer, DnsName, ServerName};
use webpki::EndEntityCert;

use super::{
    certificate::{Caller, CertificateInfo},
    error::{InvalidCertificate, TlsError},
    files::File,
    leaf::Leaf,
    revoked::Revoked,
    withdrawal::{CaCheck, RevocationCheck},
};
use crate::reload::Live;
use crate::{
    lookup,
    tls::{AllowedNames, TlsFlags},
};

/// The certificate checks for one kind of connection.
pub(super) struct CertificateRules {
    allowed: AllowedNames,
    revoked: Option<Arc<Live<Revoked>>>,
    /// Set by `--client-cert-auth`: a certificate's common name is its user.
    is_user: bool,
    weak_key_warning: Once,
}

impl CertificateRules {
    /// # Errors
    /// Fails if the CRL cannot be read.
    pub(super) fn new(flags: &TlsFlags) -> Result<Self, TlsError> {
        // etcd's flags: `--client-crl-file`, `--peer-crl-file`.
        let prefix = if flags.prefix.is_empty() { "client-" } else { flags.prefix };
        let revoked = match &flags.crl_file {
            path if path.as_os_str().is_empty() => None,
            path => {
                let file = File::new(&format!("--{prefix}crl-file"), path);
                Some(Live::new("TLS", vec![path.clone()], move || Revoked::load(&file))?)
            }
        };
        Ok(Self {
            allowed: flags.allowed.clone(),
            revoked: revoked.map(Arc::new),
            is_user: flags.client_cert_auth,
            weak_key_warning: Once::new(),
        })
    }

    /// Checks the allowed names and revocation, and returns the chain's identity.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<Caller, InvalidCertificate> {
        let first = chain.first().ok_or(InvalidCertificate::EmptyChain)?;
        let info = CertificateInfo::read(first)?;
        if info.has_weak_key {
            self.weak_key_warning.call_once(|| info.warn_of_weak_key());
        }

        let caller = Caller { is_user: self.is_user, ..info.caller };
        let allowed = match &self.allowed {
            AllowedNames::Any => true,
            AllowedNames::CommonNames(names) => names.contains(&caller.common_name),
            AllowedNames::Hostnames(names) => names.iter().any(|name| is_for_host(first, name)),
        };
        if !allowed {
            return Err(InvalidCertificate::NameNotAllowed(caller.common_name));
        }

        if let Some(revoked) = &self.revoked {
            let list = revoked.current();
            // Fail closed: the current revocations are unknown.
            if let Some(error) = &list.error {
                return Err(InvalidCertificate::RevocationsUnknown(error.clone()));
            }
            list.value.check(chain)?;
        }
        Ok(caller)
    }

    /// Returns the check that detects a revocation or a removed CA after the handshake.
    pub(super) fn revocation_check(&self, cas: Option<CaCheck>) -> Option<RevocationCheck> {
        RevocationCheck::new(self.revoked.clone(), cas)
    }
}

/// Whether a certificate is for a host, wildcards included.
fn is_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(name), Ok(leaf)) = (ServerName::try_from(host), Leaf::new(certificate)) else { return false };
    EndEntityCert::try_from(&leaf.der).is_ok_and(|end| end.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Checks that a certificate that names hosts is used from one of them, which limits the use of a stolen one. As in
/// etcd, both reverse and forward DNS are tried, because a wildcard can match only a reverse lookup.
pub(super) async fn check_source_address(caller: &Caller, from: IpAddr) -> Result<(), InvalidCertificate> {
    if caller.addresses.contains(&from) || (caller.addresses.is_empty() && caller.dns_names.is_empty()) {
        return Ok(());
    }
    if caller.dns_names.is_empty() {
        return Err(InvalidCertificate::WrongAddress { addresses: caller.addresses.clone(), from });
    }

    let names = &caller.dns_names;
    let by_address = async move {
        lookup::reverse(from).await.is_ok_and(|reverse_name| names.iter().any(|name| covers(name, &reverse_name)))
    };
    // The lookups run together, because each takes 5 s while the first name server is silent.
    let mut lookups = FuturesUnordered::new();
    lookups.push(by_address.boxed());
    for name in names.iter().filter(|name| !name.starts_with("*.") && DnsName::try_from(name.as_str()).is_ok()) {
        lookups.push(resolves_to(name, from).boxed());
    }

    while let Some(is_match) = lookups.next().await {
        if is_match {
            return Ok(());
        }
    }
    Err(InvalidCertificate::WrongHost { names: names.clone(), from })
}

async fn resolves_to(name: &str, ip: IpAddr) -> bool {
    lookup::resolve(name, 0).await.is_ok_and(|found| found.iter().any(|address| address.ip().to_canonical() == ip))
}

/// As in etcd, a wildcard matches any number of labels.
fn covers(name: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    match name.strip_prefix('*') {
        Some(end) if end.starts_with('.') => host.ends_with(end),
        _ => host == name,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn wildcards_match_subdomains() {
        for (name, host, expected) in [
            ("a.b", "a.b", true),
            ("a.b", "a.b.", true),
            ("*.b", "a.b", true),
            ("*.b", "x.a.b", true),
            ("*.b", "b", false),
            ("*.b", "ab", false),
            ("*b", "ab", false),
            ("a.b", "x.a.b", false),
        ] {
            assert_eq!(covers(name, host), expected, "{name} {host}");
        }
    }

    #[tokio::test]
    async fn the_source_address_must_match_the_certificate() {
        let from = IpAddr::from([127, 0, 0, 1]);
        let caller = |names: &[&str], addresses: &[[u8; 4]]| Caller {
            dns_names: names.iter().map(|name| (*name).to_owned()).collect(),
            addresses: addresses.iter().copied().map(IpAddr::from).collect(),
            ..Caller::default()
        };
        assert!(check_source_address(&caller(&[], &[]), from).await.is_ok());
        assert!(check_source_address(&caller(&[], &[[127, 0, 0, 1]]), from).await.is_ok());
        assert!(check_source_address(&caller(&["localhost"], &[[10, 0, 0, 1]]), from).await.is_ok());
        assert!(
            check_source_address(&caller(&[], &[[10, 0, 0, 1]]), from)
                .await
                .unwrap_err()
                .to_string()
                .contains("not 127.0.0.1")
        );
    }
}

//! Queries the certificates that members will use in their next handshakes.
//!
//! During a CA rotation, the kubelet delivers a changed Secret to each Pod after a delay. The operator uses these
//! responses to wait until every member has loaded one change before it makes the next.

use std::collections::{BTreeMap, BTreeSet};

use conclave_wire::conclave::admin::v1::{self as admin, admin_client::AdminClient};
use tokio::task::JoinSet;

use super::{
    Credentials,
    query::{DEADLINE, connect},
};
use crate::plan::{CaFingerprint, Serial};

/// The certificates loaded on all ports of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// SHA-256 of the member's certificate.
    pub presented: [u8; 32],
    pub trusted: BTreeSet<CaFingerprint>,
}

/// Queries the members at `urls`. A member maps to `None` if it has no URL, does not respond, or has loaded only some
/// of its files.
pub async fn loaded(
    urls: BTreeMap<Serial, Option<String>>,
    tls: Option<&Credentials>,
) -> BTreeMap<Serial, Option<Loaded>> {
    let mut responses: BTreeMap<_, _> = urls.keys().map(|serial| (*serial, None)).collect();
    let mut calls = JoinSet::new();
    for (serial, url) in urls {
        let tls = tls.cloned();
        calls.spawn(async move {
            let channel = connect(&url?, tls.as_ref(), DEADLINE).await?;
            let response = AdminClient::new(channel).certificates(admin::CertificatesRequest {}).await.ok()?;
            Some((serial, read(&response.into_inner().certificates)?))
        });
    }
    while let Some(response) = calls.join_next().await {
        if let Ok(Some((serial, loaded))) = response {
            responses.insert(serial, Some(loaded));
        }
    }
    responses
}

/// The certificates of one port. The fields are those of [`Loaded`].
#[derive(Default, PartialEq)]
struct PortCertificates {
    presented: Option<[u8; 32]>,
    trusted: BTreeSet<CaFingerprint>,
}

/// Returns `None` unless all ports have loaded the same files without an error.
fn read(certificates: &[admin::Certificate]) -> Option<Loaded> {
    // The response has one entry for each port (`door`) and certificate. Group them into the certificate that each
    // port presents and the CAs that it trusts. `trouble` is set if the member could not load its current files.
    let mut listeners: BTreeMap<&str, PortCertificates> = BTreeMap::new();
    for certificate in certificates {
        if !certificate.trouble.is_empty() {
            return None;
        }
        let fingerprint = <[u8; 32]>::try_from(&certificate.sha256[..]).ok()?;
        let port = listeners.entry(&certificate.door).or_default();
        if certificate.authority {
            port.trusted.insert(CaFingerprint(fingerprint));
        } else {
            port.presented = Some(fingerprint);
        }
    }

    let mut by_port = listeners.into_values();
    let first = by_port.next()?;
    if by_port.any(|other| other != first) {
        return None;
    }
    Some(Loaded { presented: first.presented?, trusted: first.trusted })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(listener: &str, byte: u8, authority: bool) -> admin::Certificate {
        admin::Certificate { door: listener.to_owned(), sha256: vec![byte; 32].into(), authority, ..Default::default() }
    }

    #[test]
    fn partly_loaded_certificates_do_not_count() {
        let at = |listener, presented, trusted: &[u8]| {
            let trusted = trusted.iter().map(move |byte| certificate(listener, *byte, true));
            std::iter::once(certificate(listener, presented, false)).chain(trusted).collect::<Vec<_>>()
        };
        let whole =
            Loaded { presented: [1; 32], trusted: BTreeSet::from([CaFingerprint([8; 32]), CaFingerprint([9; 32])]) };
        assert_eq!(read(&[at("client", 1, &[8, 9]), at("members", 1, &[9, 8])].concat()), Some(whole));
        assert_eq!(read(&[at("client", 1, &[8, 9]), at("members", 1, &[8])].concat()), None);
        assert_eq!(read(&[at("client", 1, &[8]), at("members", 2, &[8])].concat()), None);
        let mut old = at("client", 1, &[8]);
        old[0].trouble = "the key is not there".to_owned();
        assert_eq!(read(&old), None);
        assert_eq!(read(&[]), None);
    }
}

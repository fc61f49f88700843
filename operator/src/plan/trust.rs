//! Plans CA rotation without interrupting trust among members and the operator: trust both CAs, reissue certificates
//! from the new one, then remove the old one.
//!
//! Files reach members after a delay, so each phase starts only when all members report that they have loaded the
//! previous one.
//!
//! A *bundle* is the list of trusted CAs in a Secret. `certificates::next` calls [`rotate`], and turns its result into
//! the next Secret to write.

use std::collections::{BTreeMap, BTreeSet};

use super::observed::Serial;

/// SHA-256 of a CA certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CaFingerprint(pub [u8; 32]);

/// The trusted CAs and the issuer that a member is given or has loaded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CertificateSet {
    pub trusted: BTreeSet<CaFingerprint>,
    pub signed_by: CaFingerprint,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trust {
    /// The CA that should sign certificates.
    pub desired: CaFingerprint,
    /// The contents of the cluster's Secrets.
    pub provided: CertificateSet,
    /// `None` for a member that does not respond and may still use older certificates.
    pub loaded: BTreeMap<Serial, Option<CertificateSet>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// Add this CA to all bundles, including the operator's.
    Trust(CaFingerprint),
    /// Reissue all certificates from this CA.
    Sign(CaFingerprint),
    /// Remove this CA from all bundles.
    Forget(CaFingerprint),
    /// Wait for this member to load its certificates.
    Await(Serial),
    Done,
}

/// Returns the next step of the rotation.
#[must_use]
pub fn rotate(trust: &Trust) -> Rotation {
    let Trust { desired, provided, loaded } = trust;
    if !provided.trusted.contains(desired) {
        return Rotation::Trust(*desired);
    }
    if let Some((serial, _)) = loaded.iter().find(|(_, loaded)| loaded.as_ref() != Some(provided)) {
        return Rotation::Await(*serial);
    }
    if provided.signed_by != *desired {
        return Rotation::Sign(*desired);
    }
    provided.trusted.iter().find(|other| *other != desired).map_or(Rotation::Done, |old| Rotation::Forget(*old))
}

//! Plans CA rotation without interrupting trust among members and the operator: trust both CAs, reissue certificates
//! from the new one, then remove the old one.
//!
//! Files reach members after a delay, so each phase starts only when all members report that they have loaded the
//! previous one.

use std::collections::{BTreeMap, BTreeSet};

use super::observed::Serial;

/// SHA-256 of a CA certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Authority(pub [u8; 32]);

/// The trusted CAs and the issuer that a member is given or has loaded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Papers {
    pub trusted: BTreeSet<Authority>,
    pub signed_by: Authority,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trust {
    /// The CA that should sign certificates.
    pub wanted: Authority,
    /// The contents of the cluster's Secrets.
    pub given: Papers,
    /// `None` for a member that does not respond and may still use older certificates.
    pub loaded: BTreeMap<Serial, Option<Papers>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// Add this CA to all bundles, including the operator's.
    Trust(Authority),
    /// Reissue all certificates from this CA.
    Sign(Authority),
    Forget(Authority),
    /// Wait for this member to load its certificates.
    Await(Serial),
    Done,
}

#[must_use]
pub fn rotate(trust: &Trust) -> Rotation {
    let Trust { wanted, given, loaded } = trust;
    if !given.trusted.contains(wanted) {
        return Rotation::Trust(*wanted);
    }
    if let Some((serial, _)) = loaded.iter().find(|(_, loaded)| loaded.as_ref() != Some(given)) {
        return Rotation::Await(*serial);
    }
    if given.signed_by != *wanted {
        return Rotation::Sign(*wanted);
    }
    given.trusted.iter().find(|other| *other != wanted).map_or(Rotation::Done, |old| Rotation::Forget(*old))
}

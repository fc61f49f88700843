//! Validates and evaluates access control lists.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, LazyLock},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha1::{Digest as _, Sha1};

use super::{Acl, Code, Identity};

/// The permission bits of an ACL entry.
pub mod perms {
    pub const READ: i32 = 1;
    pub const WRITE: i32 = 2;
    pub const CREATE: i32 = 4;
    pub const DELETE: i32 = 8;
    pub const ADMIN: i32 = 16;
    pub const ALL: i32 = 31;
}

/// The largest ACL, by [`size`]. Every access to a znode reads its ACL.
const MAX_ACL_BYTES: usize = 64 << 10;

static OPEN: LazyLock<Arc<[Acl]>> = LazyLock::new(|| Arc::new([anyone(perms::ALL)]));

pub(super) fn anyone(perms: i32) -> Acl {
    Acl { perms, scheme: "world".to_owned(), id: "anyone".to_owned() }
}

/// Returns the stored form of an ACL. The most common one, which permits everything, is empty.
pub(super) fn to_stored(acl: &[Acl]) -> Vec<Acl> {
    if *acl == **OPEN { Vec::new() } else { acl.to_vec() }
}

pub(super) fn from_stored(acl: Vec<Acl>) -> Arc<[Acl]> {
    if acl.is_empty() { Arc::clone(&OPEN) } else { acl.into() }
}

/// Returns the size of the entries on the wire.
pub(super) fn size(acl: &[Acl]) -> usize {
    // The three integers are the permissions and the lengths of the two strings.
    acl.iter().map(|entry| 3 * size_of::<i32>() + entry.scheme.len() + entry.id.len()).sum()
}

/// Returns the identity that the credentials `user:password` prove.
#[must_use]
pub fn digest_identity(credentials: &[u8]) -> Identity {
    let credentials = String::from_utf8_lossy(credentials);
    let user = credentials.split(':').next().unwrap_or_default();
    let hash = STANDARD.encode(Sha1::digest(credentials.as_bytes()));
    Identity { scheme: "digest".to_owned(), id: format!("{user}:{hash}") }
}

/// Returns whether the ACL grants any of `perms` to any of the identities. The scheme `super` bypasses the ACL.
#[must_use]
pub fn permits(acl: &[Acl], perms: i32, identities: &[Identity]) -> bool {
    let applies = |entry: &Acl| is_anyone(entry) || identities.iter().any(|identity| matches_identity(entry, identity));
    acl.iter().any(|entry| entry.perms & perms != 0 && applies(entry))
        || identities.iter().any(|identity| identity.scheme == "super")
}

fn is_anyone(entry: &Acl) -> bool {
    entry.scheme == "world" && entry.id == "anyone"
}

fn matches_identity(entry: &Acl, identity: &Identity) -> bool {
    entry.scheme == identity.scheme
        && match entry.scheme.as_str() {
            "ip" => is_in_network(&identity.id, &entry.id),
            // As in ZooKeeper, the SASL user named `super` matches every `sasl` entry.
            "sasl" => identity.id == entry.id || identity.id == "super",
            _ => identity.id == entry.id,
        }
}

/// Validates a requested ACL, removes duplicates, and replaces the scheme `auth` with the caller's identities.
pub(super) fn resolve(requested: &[Acl], identities: &[Identity]) -> Result<Arc<[Acl]>, Code> {
    if *requested == **OPEN {
        return Ok(Arc::clone(&OPEN));
    }

    let mut seen = BTreeSet::new();
    let mut acl = Vec::new();
    let mut bytes = 0;
    for entry in requested {
        let is_duplicate = !seen.insert((entry.perms, &entry.scheme, &entry.id));
        if is_duplicate {
            continue;
        }

        let len_before = acl.len();
        if entry.scheme == "auth" {
            let proven =
                identities.iter().filter(|identity| matches!(identity.scheme.as_str(), "digest" | "sasl" | "x509"));
            acl.extend(proven.cloned().map(|Identity { scheme, id }| Acl { perms: entry.perms, scheme, id }));
        } else if is_valid(entry) {
            acl.push(entry.clone());
        }

        // An entry that added nothing is invalid, or is `auth` from a caller that has not authenticated.
        bytes += size(&acl[len_before..]);
        if acl.len() == len_before || bytes > MAX_ACL_BYTES {
            return Err(Code::InvalidAcl);
        }
    }
    if acl.is_empty() { Err(Code::InvalidAcl) } else { Ok(acl.into()) }
}

fn is_valid(entry: &Acl) -> bool {
    let id = entry.id.as_str();
    match entry.scheme.as_str() {
        "ip" => parse_network(id).is_some(),
        // `user:hash`.
        "digest" => id.trim_end_matches(':').split(':').count() == 2,
        // A user name, or a principal `service[/host]@realm`.
        "sasl" => {
            id.split_once('@').is_none_or(|(name, realm)| name.matches('/').count() < 2 && !realm.contains(['/', '@']))
        }
        // A distinguished name, such as `CN=client`.
        "x509" => id.is_empty() || id.find('=').is_some_and(|at| at > 0),
        _ => is_anyone(entry),
    }
}

/// Parses `ADDRESS[/BITS]`.
fn parse_network(text: &str) -> Option<(IpAddr, u32)> {
    let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let address: IpAddr = address.parse().ok()?;
    let all_bits = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Ok(all_bits), str::parse).ok()?;
    (bits <= all_bits).then_some((address, bits))
}

fn is_in_network(address: &str, network: &str) -> bool {
    match (address.parse(), parse_network(network)) {
        (Ok(IpAddr::V4(a)), Some((IpAddr::V4(b), bits))) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        (Ok(IpAddr::V6(a)), Some((IpAddr::V6(b), bits))) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

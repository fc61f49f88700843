//! A simple, independent model of etcd's permission rules and error texts.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}
use Access::{Read, Write};

/// A permission's access type, key and range end.
pub(crate) type Grant = (Access, &'static [u8], &'static [u8]);

/// Users and their permissions: one key, ranges, adjacent ranges and open-ended ranges.
pub(crate) const GRANTS: &[(&str, &[Grant])] = &[
    ("reader", &[(Read, b"k", b"")]),
    ("writer", &[(Write, b"a", b"c"), (Write, b"k", b"")]),
    ("pieces", &[(Read, b"a", b"c"), (Write, b"a", b"d"), (Read, b"c", b"e"), (Write, b"d", b"e")]),
    ("open", &[(Read, b"k", b"\0"), (Write, b"l", b"\0")]),
    ("leased", &[(Read, b"lease", b""), (Write, b"lease", b"lease\0"), (Write, b"b", b"")]),
    ("all", &[(Read, b"\0", b"\0"), (Write, b"\0", b"\0")]),
    ("none", &[]),
];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Caller {
    /// Sends no token.
    Anonymous,
    /// Sends a forged or expired token.
    Bad,
    /// A user that does not exist.
    UnknownUser,
    Root,
    /// A root whose token is from an earlier auth revision.
    OldRoot,
    /// A root whose token predates its password.
    Outdated,
    /// Its token is from an earlier auth revision.
    Old(&'static str),
    User(&'static str),
}

#[derive(Clone, Debug)]
pub(crate) enum Requirement {
    Nothing,
    /// A token is optional, but must be valid if present.
    OptionalToken,
    AnyUser,
    /// A list of the keys that the caller may read. It needs no permission, but the same credentials as a read.
    Listing,
    Root,
    Keys(Vec<(Access, Vec<u8>, Vec<u8>)>),
    /// Access to a lease's keys; root is exempt.
    Leased(Vec<(Access, Vec<u8>, Vec<u8>)>),
    /// The caller must be this user, or root.
    User(&'static str),
    /// The caller must have this role, or be root.
    Role(&'static str),
}

const NO_USER: &str = "etcdserver: user name is empty";
const BAD_TOKEN: &str = "etcdserver: invalid auth token";
const OLD: &str = "etcdserver: revision of auth store is old";
const DENIED: &str = "etcdserver: permission denied";
const UNKNOWN: &str = "etcdserver: user name not found";

/// Returns the expected error, or `None` if the call is permitted.
pub(crate) fn rejection(caller: Caller, request: &Requirement) -> Option<&'static str> {
    let name = match caller {
        Caller::User(name) | Caller::Old(name) => name,
        Caller::UnknownUser => "ghost",
        _ => "root",
    };
    let as_root = match caller {
        Caller::UnknownUser => Some(UNKNOWN),
        // The role is looked up at call time, so an old token suffices for root-only calls.
        Caller::Root | Caller::OldRoot => None,
        Caller::Outdated => Some(OLD),
        _ => Some(DENIED),
    };
    match (caller, request) {
        (_, Requirement::Nothing) => None,
        (Caller::Bad, _) => Some(BAD_TOKEN),
        (_, Requirement::OptionalToken) => None,
        (Caller::Anonymous, _) => Some(NO_USER),
        (_, Requirement::AnyUser) => None,
        (Caller::Root | Caller::User(_), Requirement::Listing) => None,
        (Caller::UnknownUser, Requirement::Listing) => Some(DENIED),
        (Caller::OldRoot | Caller::Outdated | Caller::Old(_), Requirement::Listing) => Some(OLD),
        (_, Requirement::Root) => as_root,
        (Caller::UnknownUser | Caller::Outdated, Requirement::User(_) | Requirement::Role(_)) => as_root,
        // Roles in this test are named after their users.
        (_, Requirement::User(own) | Requirement::Role(own)) => as_root.filter(|_| name != *own),
        (Caller::Root, Requirement::Keys(_)) | (Caller::Root | Caller::OldRoot, Requirement::Leased(_)) => None,
        (_, Requirement::Leased(keys)) if keys.is_empty() => None,
        (Caller::UnknownUser | Caller::User(_), Requirement::Keys(keys) | Requirement::Leased(keys)) => {
            keys.iter().any(|(access, from, to)| !covered(name, *access, from, to)).then_some(DENIED)
        }
        (Caller::OldRoot | Caller::Outdated | Caller::Old(_), Requirement::Keys(_) | Requirement::Leased(_)) => {
            Some(OLD)
        }
    }
}

/// Returns whether consecutive grants cover the range without a gap.
fn covered(user: &str, access: Access, from: &[u8], to: &[u8]) -> bool {
    let after = |key: &[u8]| [key, &[0]].concat();
    // An open-ended range ends at a key above all grants.
    let end = |key: &[u8], to: &[u8]| match to {
        [] => after(key),
        [0] => vec![0xff; 64],
        to => to.to_vec(),
    };
    let grants = GRANTS.iter().filter(|(name, _)| *name == user).flat_map(|(_, grants)| *grants);
    let grants: Vec<_> =
        grants.filter(|(given, ..)| *given == access).map(|(_, a, b)| (a.to_vec(), end(a, b))).collect();
    let (mut reached, goal) = (from.to_vec(), end(from, to));
    loop {
        let next = grants.iter().filter(|(a, b)| *a <= reached && reached < *b).map(|(_, b)| b).max();
        match next {
            None => return false,
            Some(next) if *next >= goal => return true,
            Some(next) => reached.clone_from(next),
        }
    }
}

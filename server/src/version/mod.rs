//! Versions and levels: what all members can do, and what may therefore be used.
//!
//! Three values that never mix:
//! - *the level* is Conclave's own: a number that rises when the log or the state learns something new. Each member
//!   publishes the highest one that it understands; the leader agrees on the lowest of them, and nothing that needs a
//!   higher one is proposed. A member below the agreed level does not start, since it would stop at the first entry that it
//!   does not understand.
//! - *the cluster version* is etcd's, on the wire: major and minor of the lowest version of etcd that a member serves.
//!   Clients decide by it what they may ask.
//! - *the product's version* is for people, and decides nothing.
//!
//! *Invariants*
//! - The agreed level never falls, and is never above that of a voter that published one (`tests::levels`).
//! - A voter that has published nothing is taken for level 1 and holds everything else where it is.
//! - What a leader decides here counts only in the term in which it was proposed (`state` script `versions`).
//! - The cluster version goes etcd's ways and no other: up to what all members serve, and down by one minor while a
//!   downgrade is enabled (`tests::cluster_versions`).
//! - A stored value reads back as it was written, and the bytes never change meaning (`tests::golden`).
//!
//! *Not here*: publishing and proposing (`node`), what commands need which level (`node::encode`), texts (`api`).
//!
//! References: etcd's `server/etcdserver/version` for the flow of negotiation and downgrade.

mod decide;
mod table;
#[cfg(test)]
mod tests;

pub use decide::{Decision, decide, may_downgrade};
pub use table::{agreed, cluster, member, members, put_cluster, put_member};

use std::fmt;

/// The version of etcd whose contract is served; clients compare it to decide what they may ask for.
pub const ETCD: Version = Version { major: 3, minor: 7, patch: 1 };

/// A version of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u32,
    pub minor: u32,
    pub patch: u32,
}

impl Version {
    /// What the version of a cluster keeps of it.
    #[must_use]
    pub fn minor(self) -> Self {
        Self { patch: 0, ..self }
    }

    /// As etcd reads a downgrade's target: three numbers, or two; what follows the third number does not matter.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        // Go's semver takes a pre-release and metadata of letters, digits, dots and hyphens.
        let (text, metadata) = text.split_once('+').map_or((text, None), |(text, metadata)| (text, Some(metadata)));
        let (numbers, pre) = text.split_once('-').map_or((text, None), |(numbers, pre)| (numbers, Some(pre)));
        let fits = |part: &str| part.is_empty() || part.split('.').all(is_identifier);
        if !pre.is_none_or(fits) || !metadata.is_none_or(fits) {
            return None;
        }
        let mut parts = numbers.split('.').map(number);
        let (major, minor, patch) = (parts.next()??, parts.next()??, parts.next().unwrap_or(Some(0))?);
        // Two numbers and more behind them are no version, with ".0" added or not.
        let short = numbers.split('.').count() == 2;
        (parts.next().is_none() && !(short && (pre.is_some() || metadata.is_some()))).then_some(Self {
            major,
            minor,
            patch,
        })
    }
}

fn is_identifier(part: &str) -> bool {
    !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Leading zeros do not matter. What fits etcd's 64 bits and not ours is no version that there is.
fn number(text: &str) -> Option<u32> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.then(|| text.parse::<i64>().ok())??;
    Some(u32::try_from(number).unwrap_or(u32::MAX))
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// What a member is able to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Able {
    /// The highest level that it understands.
    pub level: u32,
    /// The version of etcd that it serves.
    pub serves: Version,
}

/// What the cluster agreed upon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Agreed {
    pub level: u32,
    /// etcd's cluster version; None before the first leader decided it.
    pub cluster: Option<Version>,
    /// The version to go back to, while that is wanted.
    pub downgrade: Option<Version>,
}

impl Agreed {
    /// Before anything was agreed upon.
    pub const FIRST: Self = Self { level: 1, cluster: None, downgrade: None };
}

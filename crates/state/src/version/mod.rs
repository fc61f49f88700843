//! Negotiates the versions and feature level that all members support.
//!
//! There are three independent values:
//!
//! - The *feature level* is Conclave's own, and increases when the log or state gains a feature. Each member publishes
//!   the highest level that it supports. A new cluster agrees on the lowest of these. An existing cluster rises above
//!   [`LAST_AUTOMATIC_LEVEL`] only when an administrator *finalizes* the upgrade. Until then, its members can return to
//!   the previous version. No command above the agreed level is proposed. A member below that level does not start,
//!   because it would stop at the first unsupported entry.
//! - The *cluster version* is the major and minor of the lowest etcd version that any member serves. Clients use it to
//!   select features.
//! - The *product version* is informational.
//!
//! # Invariants
//!
//! - The agreed level never decreases, and never exceeds a voter's published level (`tests::the_feature_level_rises_to_the_lowest_supported`).
//! - A voter, or a learner or read replica that has joined, counts as level 1 until it has published its own.
//! - A leader's decision applies only in the term in which it was proposed (`state` script `versions`).
//! - The cluster version changes only as in etcd: up to the version that all members serve, or down one minor version
//!   during a downgrade (`tests::the_cluster_version_follows_upgrades_and_downgrades`).
//! - Stored values round-trip, and their encoding is stable (`tests::version_encoding_is_stable`).
//!
//! `node` publishes and proposes, `node::handle::encode` assigns levels to commands, and `api` holds the messages.
//!
//! References: etcd's `server/etcdserver/version` for negotiation and downgrade.

mod decide;
mod table;
#[cfg(test)]
mod tests;
mod upgrade;

pub use decide::{Decision, decide, may_downgrade};
pub use table::{agreed_versions, cluster, member, members, put_cluster, put_member, require_level};
pub use upgrade::{finalizable_level, member_levels};

use std::fmt;

/// The etcd version whose API is served. Clients use it to select features.
pub const ETCD: Version = Version { major: 3, minor: 7, patch: 5 };

/// The highest feature level that an existing cluster reaches without being finalized. Data up to this level has no
/// record of a finalization.
pub const LAST_AUTOMATIC_LEVEL: u32 = 3;

/// A version of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u32,
    pub minor: u32,
    pub patch: u32,
}

impl Version {
    /// Returns the version with patch 0, as used for the cluster version.
    #[must_use]
    pub fn minor(self) -> Self {
        Self { patch: 0, ..self }
    }

    /// Parses a downgrade target as etcd does: two or three numbers. A suffix after the third is ignored.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        // Go's semver takes a pre-release and metadata of letters, digits, dots and hyphens.
        let (text, metadata) = text.split_once('+').map_or((text, None), |(text, metadata)| (text, Some(metadata)));
        let (numbers, pre) = text.split_once('-').map_or((text, None), |(numbers, pre)| (numbers, Some(pre)));
        let is_valid_suffix = |part: &str| part.is_empty() || part.split('.').all(is_identifier);
        if !pre.is_none_or(is_valid_suffix) || !metadata.is_none_or(is_valid_suffix) {
            return None;
        }

        let mut parts = numbers.split('.').map(number);
        let major = parts.next()??;
        let minor = parts.next()??;
        let patch = parts.next().unwrap_or(Some(0))?;
        if parts.next().is_some() {
            return None;
        }

        // etcd accepts "3.6" by appending ".0". For "3.6-rc" that gives "3.6-rc.0", which still lacks a patch number.
        let lacks_patch = numbers.split('.').count() == 2;
        let has_suffix = pre.is_some() || metadata.is_some();
        if lacks_patch && has_suffix {
            return None;
        }
        Some(Self { major, minor, patch })
    }
}

fn is_identifier(part: &str) -> bool {
    !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Allows leading zeros. A number that fits etcd's 64 bits but not `u32` saturates, and matches no real version.
fn number(text: &str) -> Option<u32> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number = text.parse::<i64>().ok()?;
    Some(u32::try_from(number).unwrap_or(u32::MAX))
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// A member's capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The highest supported feature level.
    pub level: u32,
    /// The version of etcd that it serves.
    pub serves: Version,
}

/// The cluster's agreed feature level and versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgreedVersions {
    pub level: u32,
    /// etcd's cluster version; None before the first leader decided it.
    pub cluster: Option<Version>,
    /// The target version, while a downgrade is enabled.
    pub downgrade: Option<Version>,
}

impl AgreedVersions {
    /// The initial value.
    pub const FIRST: Self = Self { level: 1, cluster: None, downgrade: None };
}

//! The leader's version decisions, based only on the version table.
//!
//! Each member publishes through the log which [feature level](crate::version) and etcd version it supports. The
//! leader passes those capabilities to [`decide`], and proposes the result.

use super::{AgreedVersions, Capabilities, LAST_AUTOMATIC_LEVEL, Version};

/// The cluster version while a member has not published its own (etcd's `version.MinClusterVersion`).
const LOWEST: Version = Version { major: 3, minor: 0, patch: 0 };

/// One step; the next one follows when it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Cluster(Version),
    Level(u32),
    /// All members serve the downgrade's target version.
    EndDowngrade,
}

/// Returns the next proposal, if any. `members` holds a pair for each member: whether it limits the feature level, as
/// all do but a learner that has not joined, and its capabilities, once it has published them.
#[must_use]
pub fn decide(agreed: &AgreedVersions, members: &[(bool, Option<Capabilities>)]) -> Option<Decision> {
    next_level(agreed, members).or_else(|| next_cluster_version(agreed, members))
}

/// Raises Conclave's feature level once all members support a higher one.
fn next_level(agreed: &AgreedVersions, members: &[(bool, Option<Capabilities>)]) -> Option<Decision> {
    // Learners count too, because one that runs an older version would stop at the first entry of a higher level. Only
    // a learner that never joined is ignored. A member that has published nothing is assumed to support level 1.
    let levels = members
        .iter()
        .filter(|(limits_level, capabilities)| *limits_level || capabilities.is_some())
        .map(|(_, capabilities)| capabilities.map_or(1, |capabilities| capabilities.level));
    let supported = levels.min().unwrap_or(1);
    // An existing cluster goes higher only when an administrator finalizes the upgrade, because that rules out a rollback.
    let level = if is_new(agreed) { supported } else { supported.min(LAST_AUTOMATIC_LEVEL) };
    (level > agreed.level).then_some(Decision::Level(level))
}

/// Moves etcd's cluster version to the lowest that a member serves, or to the target of a downgrade.
///
/// A cluster version has no patch number. The method [`Version::minor`] removes it: 3.6.4 becomes 3.6.0.
fn next_cluster_version(agreed: &AgreedVersions, members: &[(bool, Option<Capabilities>)]) -> Option<Decision> {
    let served_versions = || members.iter().map(|(_, published)| published.map(|capabilities| capabilities.serves));
    // `None` sorts first, so there is no lowest version until every member has published one.
    let lowest = served_versions().min().flatten();
    let Some(cluster) = agreed.cluster else {
        return Some(Decision::Cluster(lowest.map_or(LOWEST, Version::minor)));
    };
    let lowest = lowest?;

    let all_serve = |target: Version| served_versions().all(|version| version.map(Version::minor) == Some(target));
    match agreed.downgrade {
        // A downgrade first lowers the cluster version. It ends once every member serves the target.
        Some(target) if all_serve(target) => Some(Decision::EndDowngrade),
        // The version is already lowered, or the target is not one minor version below the cluster and its members.
        Some(target) if target == cluster || !may_downgrade(cluster, target) || !may_downgrade(lowest, target) => None,
        Some(target) => Some(Decision::Cluster(target)),
        // An upgrade: every member serves a newer minor version.
        None if cluster < lowest.minor() && cluster.major == lowest.major => Some(Decision::Cluster(lowest.minor())),
        None => None,
    }
}

/// Returns whether the cluster is still starting for the first time. Its cluster version stays unset or [`LOWEST`]
/// until all initial members have published their capabilities. A restore also unsets the cluster version, but keeps
/// the backup's level, so a cluster restored above level 1 does not count as new.
pub(super) fn is_new(agreed: &AgreedVersions) -> bool {
    agreed.level == 1 && agreed.cluster.is_none_or(|version| version == LOWEST)
}

/// Returns whether `to` is one minor version below `from`, the only downgrade that etcd allows.
#[must_use]
pub fn may_downgrade(from: Version, to: Version) -> bool {
    from.minor.checked_sub(1) == Some(to.minor) && from.major == to.major && to.patch == 0
}

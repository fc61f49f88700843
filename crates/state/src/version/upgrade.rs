//! The progress of an upgrade, as the version table shows it.
//!
//! Status responses and metrics use these functions to show whether an administrator has yet to raise the
//! [feature level](crate::version).

use conclave_storage::engine::View;

use super::{LAST_AUTOMATIC_LEVEL, decide::is_new, table};
use crate::members::{self, Member};

/// Returns each member that may be applying the log, with the highest feature level that it supports.
#[must_use]
pub fn member_levels(view: &View) -> Vec<(Member, u32)> {
    let with_level = |member: Member| match table::member(view, member.id) {
        Some(capabilities) => Some((member, capabilities.level)),
        None => member.limits_level().then_some((member, 1)),
    };
    members::all(view).into_iter().filter_map(with_level).collect()
}

/// Returns the level that all voters support, if the cluster reaches it only when the upgrade is finalized.
#[must_use]
pub fn finalizable_level(view: &View) -> Option<u32> {
    let agreed = table::cluster(view);
    let voters = member_levels(view).into_iter().filter(|(member, _)| !member.learner);
    let supported = voters.map(|(_, level)| level).min()?;
    (supported > agreed.level.max(LAST_AUTOMATIC_LEVEL) && !is_new(&agreed)).then_some(supported)
}

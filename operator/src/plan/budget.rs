//! How many voters an eviction must leave (PodDisruptionBudget).

use super::observed::Observed;

/// Returns a quorum of the current or desired voter count, whichever is larger, so that it does not drop during
/// scaling. Returns `None` for a single member, where a budget would only block node drains.
#[must_use]
pub fn min_available(seen: &Observed) -> Option<usize> {
    let voters = seen.roster().map_or(0, |roster| roster.voters().count());
    let members = voters.max(seen.wanted.replicas as usize);
    (members > 1).then_some(members / 2 + 1)
}

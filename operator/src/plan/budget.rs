//! How many voters an eviction must leave (PodDisruptionBudget).

use super::observed::Observed;

/// Returns a quorum of the current or desired voter count, whichever is larger, so that it does not drop during
/// scaling. Returns `None` for a single member, where a budget would only block node drains.
#[must_use]
pub fn min_available(observed: &Observed) -> Option<usize> {
    let voters = observed.member_list().map_or(0, |member_list| member_list.voters().count());
    let members = voters.max(observed.desired.replicas as usize);
    (members > 1).then_some(members / 2 + 1)
}

//! Decides which share of calls stays in the local zone.

use super::instance::Member;

/// A zone keeps all its calls while this factor times its healthy fraction is at least 1. With Envoy's 1.4, calls spill
/// over once more than 2/7 of its weight is unhealthy, to avoid overloading the rest.
const OVERPROVISIONING: f64 = 1.4;

/// Returns the fraction of calls that stay in the local zone.
///
/// Each side's capacity is its healthy fraction times [`OVERPROVISIONING`]. The local zone fills first. If the combined
/// capacity is too low, calls are split in proportion to it. Source: Envoy, "priority levels".
pub(super) fn local_share(local: &[Member], remote: &[Member]) -> f64 {
    let local = capacity(local);
    let spilled = capacity(remote).min(1.0 - local);
    if spilled > 0.0 { local / (local + spilled) } else { 1.0 }
}

/// Returns the fraction of all calls that `members` can take. Draining instances have no weight and do not count.
fn capacity(members: &[Member]) -> f64 {
    let whole = members.iter().map(|member| u64::from(member.weight)).sum::<u64>().max(1);
    let healthy = members.iter().map(Member::effective_weight).sum::<u64>();
    (OVERPROVISIONING * healthy as f64 / whole as f64).min(1.0)
}

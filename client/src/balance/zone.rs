use super::instance::Member;

/// A zone keeps all its calls while this factor times its healthy fraction is at least 1. With Envoy's 1.4, calls spill
/// over once more than 2/7 of its weight is unhealthy, to avoid overloading the rest.
const OVERPROVISIONING: f64 = 1.4;

/// Returns the fraction of calls that stay in the local zone.
///
/// Each side's capacity is its healthy fraction times [`OVERPROVISIONING`]. The local zone fills first. If the combined
/// capacity is too low, calls are split in proportion to it. Source: Envoy, "priority levels".
pub(super) fn near_share(near: &[Member], far: &[Member]) -> f64 {
    let near = capacity(near);
    let spilled = capacity(far).min(1.0 - near);
    if spilled > 0.0 { near / (near + spilled) } else { 1.0 }
}

/// Returns the fraction of all calls that `members` can take. Draining instances have no weight and do not count.
fn capacity(members: &[Member]) -> f64 {
    let whole = members.iter().map(|member| u64::from(member.weight)).sum::<u64>().max(1);
    let healthy = members.iter().map(Member::open_weight).sum::<u64>();
    (OVERPROVISIONING * healthy as f64 / whole as f64).min(1.0)
}

//! Decides which share of calls stays in the local zone.

use super::members::Totals;

/// A zone keeps all its calls while this factor times its healthy fraction is at least 1. With Envoy's 1.4, calls spill
/// over once more than 2/7 of its weight is unhealthy, to avoid overloading the rest.
const OVERPROVISIONING: f64 = 1.4;

/// Returns the fraction of calls that stay in the local zone.
///
/// Each side's capacity is its healthy fraction times [`OVERPROVISIONING`]. The local zone fills first. If the combined
/// capacity is too low, calls are split in proportion to it. Source: Envoy, "priority levels".
pub(super) fn local_share(local: Totals, remote: Totals) -> f64 {
    let local = capacity(local);
    let spilled = capacity(remote).min(1.0 - local);
    if spilled > 0.0 { local / (local + spilled) } else { 1.0 }
}

/// Returns the fraction of all calls that a group can take. Draining instances have no weight and do not count.
fn capacity(group: Totals) -> f64 {
    (OVERPROVISIONING * group.effective_weight as f64 / group.weight.max(1) as f64).min(1.0)
}

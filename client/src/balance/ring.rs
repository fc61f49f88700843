//! Consistent hashing on a ring, optionally with bounded loads.
//!
//! A [`Member`] is a service instance. Its *effective weight* is its weight while it is healthy, and otherwise 0.

use rand::rngs::SmallRng;

use super::{
    instance::{Member, find},
    method::{Candidates, Chooser},
};
use crate::hash::xxh64;

/// Maximum points per instance. With p points, a share deviates by 1/√p: 4.4% here. Never change this, or client
/// versions will disagree.
const POINTS: u64 = 512;

/// Point j of an instance is XXH64 of its ID with seed j. A key hashes with XXH64 and seed 0, and belongs to the first
/// point at or after it, wrapping around.
pub(super) struct Ring {
    /// The fraction by which an instance's load may exceed its share. `None` sets no bound.
    epsilon: Option<f64>,
    /// Sorted (position, instance index) pairs. Unhealthy instances keep their points and are skipped, so frequent
    /// health changes need no rebuild.
    points: Vec<(u64, u32)>,
}

impl Ring {
    pub(super) fn unbounded() -> Self {
        Self { epsilon: None, points: Vec::new() }
    }

    pub(super) fn bounded(epsilon: f64) -> Self {
        Self { epsilon: Some(epsilon), points: Vec::new() }
    }

    /// Returns a predicate for instances below 1 + ε times their share of calls, including this call. At least one
    /// always qualifies, because the limits sum to more than the total.
    fn has_capacity(&self, members: &[Member]) -> impl Fn(&Member) -> bool + use<> {
        // Without a bound, `total_limit` is infinite, so the totals are not needed.
        let counted = if self.epsilon.is_some() { members } else { &[] };
        // The count starts with the call that is being placed.
        let mut calls = 1_u64;
        let mut weight = 0_u64;
        for member in counted.iter().filter(|member| member.effective_weight() > 0) {
            calls += member.in_flight();
            weight += member.effective_weight();
        }

        let total_limit = self.epsilon.map_or(f64::INFINITY, |epsilon| (1.0 + epsilon) * calls as f64);
        // A member's limit is `total_limit * effective_weight / weight`. Cross-multiply, because rounding that quotient
        // up would admit one call too many.
        move |member| ((member.in_flight() * weight) as f64) < total_limit * member.effective_weight() as f64
    }
}

/// Returns the number of points of each member.
fn point_counts(members: &[Member]) -> Vec<u64> {
    // Scale by the largest weight, rounded up to a power of two. Scaling by the sum would change every instance's
    // points on each join.
    let heaviest = members.iter().map(|member| u64::from(member.weight)).max().unwrap_or(0);
    let unit = heaviest.next_power_of_two();
    let count = |weight: u32| if weight == 0 { 0 } else { (POINTS * u64::from(weight) / unit).max(1) };
    members.iter().map(|member| count(member.weight)).collect()
}

impl Chooser for Ring {
    fn update(&mut self, former: &[Member], members: &[Member], _rng: &mut SmallRng) {
        let same = |(a, b): (&Member, &Member)| a.id() == b.id() && a.weight == b.weight;
        if former.len() == members.len() && former.iter().zip(members).all(same) {
            return;
        }

        let former_counts = point_counts(former);
        // For each former member whose points stay, its index in `members`.
        let mut new_owners = vec![None; former.len()];
        let mut added = Vec::new();
        for ((owner, member), count) in (0..).zip(members).zip(point_counts(members)) {
            match find(former, member.id()).filter(|index| former_counts[*index] == count) {
                Some(index) => new_owners[index] = Some(owner),
                None => added.extend((0..count).map(|point| (xxh64(member.id().as_bytes(), point), owner))),
            }
        }

        self.points.retain_mut(|(_, owner)| {
            let Some(new_owner) = new_owners[*owner as usize] else { return false };
            *owner = new_owner;
            true
        });
        self.points.reserve_exact(added.len());
        self.points.extend(added);
        // Unlike the unstable sort, this merges the new points with those that are already in order.
        self.points.sort();
    }

    fn pick(&mut self, candidates: &Candidates<'_>, key_hash: u64, _rng: &mut SmallRng) -> Option<usize> {
        let has_capacity = self.has_capacity(candidates.members);
        // Avoid a full walk of the ring when no instance is eligible.
        candidates.eligible().find(|(_, member)| has_capacity(member))?;
        let start = self.points.partition_point(|(point, _)| *point < key_hash);
        let mut onwards = self.points[start..].iter().chain(&self.points[..start]).map(|(_, owner)| *owner as usize);
        onwards.find(|owner| candidates.is_eligible(*owner) && has_capacity(&candidates.members[*owner]))
    }
}

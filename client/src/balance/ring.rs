//! Consistent hashing on a ring, optionally with bounded loads.
//!
//! A [`Member`] is a service instance. Its *effective weight* is its weight while it is healthy, and otherwise 0.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::SmallRng;

use super::{
    instance::Member,
    members::{Members, Replaced},
    method::{Candidates, Chooser},
};
use crate::hash::xxh64;

/// Maximum points per instance. With p points, a share deviates by 1/√p: 4.4% here. Never change this, or client
/// versions will disagree.
const POINTS: u64 = 512;
/// If more than one member in this many gets other points, sorting all points is faster than inserting theirs.
const REBUILD_RATIO: usize = 8;

/// Point j of an instance is XXH64 of its ID with seed j. A key hashes with XXH64 and seed 0, and belongs to the first
/// point at or after it, wrapping around.
#[derive(Default)]
pub(super) struct Ring {
    /// The fraction by which an instance's load may exceed its share. `None` sets no bound.
    epsilon: Option<f64>,
    /// Unhealthy instances keep their points and are skipped, so a change of health moves no points.
    points: BTreeSet<Point>,
    /// The number of members with each weight.
    weights: BTreeMap<u32, usize>,
}

/// Packed, because a ring can have millions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(4))]
struct Point {
    position: u64,
    /// The member's index.
    owner: u32,
}

impl Ring {
    pub(super) fn unbounded() -> Self {
        Self::default()
    }

    pub(super) fn bounded(epsilon: f64) -> Self {
        Self { epsilon: Some(epsilon), ..Self::default() }
    }

    /// Returns the weight that gets [`POINTS`] points: the largest, rounded up to a power of two. Scaling by the sum
    /// would change every instance's points on each join.
    fn unit(&self) -> u64 {
        self.weights.last_key_value().map_or(0, |(weight, _)| u64::from(*weight)).next_power_of_two()
    }

    fn count_weights(&mut self, members: &[Member], replaced: &Replaced) {
        for (index, former) in replaced {
            if let Some(member) = members.get(*index) {
                *self.weights.entry(member.weight).or_default() += 1;
            }
            if let Some(former) = former
                && let Some(count) = self.weights.remove(&former.weight).filter(|count| *count > 1)
            {
                self.weights.insert(former.weight, count - 1);
            }
        }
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

/// Returns the points of the member at `index`.
fn points_of(member: &Member, index: usize, unit: u64) -> impl Iterator<Item = Point> {
    let count = if member.weight == 0 { 0 } else { (POINTS * u64::from(member.weight) / unit).max(1) };
    (0..count).map(move |seed| Point { position: xxh64(member.id().as_bytes(), seed), owner: index as u32 })
}

/// Returns what a member's points depend on, apart from the unit.
fn placement(member: &Member) -> (&str, u32) {
    (member.id(), member.weight)
}

impl Chooser for Ring {
    fn update(&mut self, members: &Members, replaced: &Replaced, _rng: &mut SmallRng) {
        let members = members.list();
        let former_unit = self.unit();
        self.count_weights(members, replaced);
        let unit = self.unit();

        let mut moved = replaced.iter().map(|(index, former)| (*index, former.as_ref())).collect::<Vec<_>>();
        moved.retain(|(index, former)| former.map(placement) != members.get(*index).map(placement));
        if unit != former_unit || moved.len() * REBUILD_RATIO > members.len() {
            // Free the former points first, to lower the peak of memory.
            self.points.clear();
            self.points =
                members.iter().enumerate().flat_map(|(index, member)| points_of(member, index, unit)).collect();
            return;
        }

        for (index, former) in moved {
            for point in former.into_iter().flat_map(|former| points_of(former, index, unit)) {
                self.points.remove(&point);
            }
            if let Some(member) = members.get(index) {
                self.points.extend(points_of(member, index, unit));
            }
        }
    }

    fn pick(&mut self, candidates: &Candidates<'_>, key_hash: u64, _rng: &mut SmallRng) -> Option<usize> {
        let members = candidates.members.list();
        let has_capacity = self.has_capacity(members);
        // Avoid a full walk of the ring when no instance is eligible.
        candidates.eligible().find(|(_, member)| has_capacity(member))?;

        let is_usable = |owner: &usize| candidates.is_eligible(*owner) && has_capacity(&members[*owner]);
        let start = Point { position: key_hash, owner: 0 };
        let mut onwards = self.points.range(start..).chain(self.points.range(..start));
        let first = onwards.find(|point| is_usable(&(point.owner as usize)))?;
        // Indices differ between clients, so the ID decides between points at the same position.
        let tied = onwards.take_while(|point| point.position == first.position).chain([first]);
        tied.map(|point| point.owner as usize).filter(is_usable).min_by_key(|owner| members[*owner].id())
    }
}

//! The methods that choose among instances at random.

use rand::{RngExt, rngs::SmallRng};

use super::{
    instance::Member,
    method::{Candidates, Chooser},
};

/// Prefix sums of weights. Each index owns the range that ends at its sum, and is picked when a random number falls in
/// it.
#[derive(Default)]
struct CumulativeWeights {
    ends: Vec<u64>,
}

impl CumulativeWeights {
    fn new(weights: impl Iterator<Item = u64>) -> Self {
        let sums = weights.scan(0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        });
        Self { ends: sums.collect() }
    }

    fn start(&self, index: usize) -> u64 {
        if index == 0 { 0 } else { self.ends[index - 1] }
    }

    fn weight(&self, index: usize) -> u64 {
        self.ends[index] - self.start(index)
    }

    /// Samples an index by weight, skipping the ranges of the indices in `without`, which must be ascending.
    fn draw(&self, without: &[usize], rng: &mut SmallRng) -> Option<usize> {
        let remaining = self.ends.last()? - without.iter().map(|index| self.weight(*index)).sum::<u64>();
        if remaining == 0 {
            return None;
        }

        // Draw as if the skipped ranges were cut out, then shift the number past each of them that it reaches. With the
        // ranges 0..2, 2..5 and 5..6 and the second one skipped, the number is below 3, and a 2 becomes 5.
        let mut drawn = rng.random_range(0..remaining);
        for index in without {
            if drawn >= self.start(*index) {
                drawn += self.weight(*index);
            }
        }
        Some(self.ends.partition_point(|end| *end <= drawn))
    }
}

pub(super) struct Random {
    weight: fn(&Member) -> u64,
    weights: CumulativeWeights,
}

impl Random {
    /// Gives every instance the weight 1, except that an unhealthy or zero-weight instance keeps 0 and is never picked.
    pub(super) fn equal() -> Self {
        Self { weight: |member| member.effective_weight().min(1), weights: CumulativeWeights::default() }
    }

    pub(super) fn weighted() -> Self {
        Self { weight: Member::effective_weight, weights: CumulativeWeights::default() }
    }
}

impl Chooser for Random {
    fn update(&mut self, _former: &[Member], members: &[Member], _rng: &mut SmallRng) {
        self.weights = CumulativeWeights::new(members.iter().map(self.weight));
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, rng: &mut SmallRng) -> Option<usize> {
        self.weights.draw(candidates.tried, rng)
    }
}

/// Draws two different instances by weight, and picks the one with fewer calls in flight for its weight.
#[derive(Default)]
pub(super) struct TwoChoices {
    weights: CumulativeWeights,
}

impl Chooser for TwoChoices {
    fn update(&mut self, _former: &[Member], members: &[Member], _rng: &mut SmallRng) {
        self.weights = CumulativeWeights::new(members.iter().map(Member::effective_weight));
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, rng: &mut SmallRng) -> Option<usize> {
        let first = self.weights.draw(candidates.tried, rng)?;
        let mut without = candidates.tried.to_vec();
        without.insert(without.partition_point(|index| *index < first), first);
        let Some(second) = self.weights.draw(&without, rng) else { return Some(first) };
        let [a, b] = [first, second].map(|index| &candidates.members[index]);
        // Compare calls per weight without dividing. Ties go to the first, so an idle service is used by weight.
        let second_has_fewer = b.in_flight() * a.effective_weight() < a.in_flight() * b.effective_weight();
        Some(if second_has_fewer { second } else { first })
    }
}

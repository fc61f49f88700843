//! The methods that choose among instances at random.

use rand::{RngExt, rngs::SmallRng};

use super::{
    instance::Member,
    members::{Members, Replaced},
    method::{Candidates, Chooser},
};

/// Prefix sums of weights. Each index owns a range as long as its weight, and is picked when a random number falls in
/// it. Source: Fenwick, "A new data structure for cumulative frequency tables", 1994.
#[derive(Default)]
struct CumulativeWeights {
    /// Entry `end - 1` is the sum of the `lowest_bit(end)` weights before index `end`.
    sums: Vec<u64>,
}

fn lowest_bit(number: usize) -> usize {
    1 << number.trailing_zeros()
}

impl CumulativeWeights {
    fn update(&mut self, members: &[Member], replaced: &Replaced, weight: fn(&Member) -> u64) {
        // An entry covers no later index, so the end can be cut off and appended to.
        self.sums.truncate(members.len());
        for (&index, _) in replaced.range(..self.sums.len()) {
            let former = self.weight(index);
            let mut end = index + 1;
            while let Some(sum) = self.sums.get_mut(end - 1) {
                *sum = *sum - former + weight(&members[index]);
                end += lowest_bit(end);
            }
        }

        for (index, member) in members.iter().enumerate().skip(self.sums.len()) {
            let end = index + 1;
            self.sums.push(self.start(index) - self.start(end - lowest_bit(end)) + weight(member));
        }
    }

    /// Returns the sum of the weights before `index`.
    fn start(&self, mut index: usize) -> u64 {
        let mut sum = 0;
        while index > 0 {
            sum += self.sums[index - 1];
            index -= lowest_bit(index);
        }
        sum
    }

    fn weight(&self, index: usize) -> u64 {
        self.start(index + 1) - self.start(index)
    }

    /// Returns the index whose range contains `number`, which must be below the total weight.
    fn owner(&self, mut number: u64) -> usize {
        let mut index = 0;
        let mut step = self.sums.len().next_power_of_two();
        while step > 0 {
            if let Some(sum) = self.sums.get(index + step - 1).filter(|sum| **sum <= number) {
                number -= sum;
                index += step;
            }
            step /= 2;
        }
        index
    }

    /// Samples an index by weight, skipping the ranges of the indices in `without`, which must be ascending.
    fn draw(&self, without: &[usize], rng: &mut SmallRng) -> Option<usize> {
        let remaining = self.start(self.sums.len()) - without.iter().map(|index| self.weight(*index)).sum::<u64>();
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
        Some(self.owner(drawn))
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
    fn update(&mut self, members: &Members, replaced: &Replaced, _rng: &mut SmallRng) {
        self.weights.update(members.list(), replaced, self.weight);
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
    fn update(&mut self, members: &Members, replaced: &Replaced, _rng: &mut SmallRng) {
        self.weights.update(members.list(), replaced, Member::effective_weight);
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, rng: &mut SmallRng) -> Option<usize> {
        let first = self.weights.draw(candidates.tried, rng)?;
        let mut without = candidates.tried.to_vec();
        without.insert(without.partition_point(|index| *index < first), first);
        let Some(second) = self.weights.draw(&without, rng) else { return Some(first) };
        let [a, b] = [first, second].map(|index| &candidates.members.list()[index]);
        // Compare calls per weight without dividing. Ties go to the first, so an idle service is used by weight.
        let second_has_fewer = b.in_flight() * a.effective_weight() < a.in_flight() * b.effective_weight();
        Some(if second_has_fewer { second } else { first })
    }
}

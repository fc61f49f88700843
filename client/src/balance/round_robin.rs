//! Picks instances in turn.

use rand::{RngExt, rngs::SmallRng};

use super::{
    instance::Member,
    method::{Candidates, Chooser},
};

/// Starts at a random index, so that clients that start together do not all pick the same instance.
#[derive(Default)]
pub(super) struct RoundRobin {
    next: usize,
}

impl Chooser for RoundRobin {
    fn update(&mut self, former: &[Member], members: &[Member], rng: &mut SmallRng) {
        self.next = match former.get(self.next) {
            // If the next instance was removed, use its successor.
            Some(next) => members.partition_point(|member| member.id() < next.id()),
            None => rng.random_range(0..members.len().max(1)),
        };
        if self.next >= members.len() {
            self.next = 0;
        }
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, _rng: &mut SmallRng) -> Option<usize> {
        let count = candidates.members.len();
        let picked = (self.next..count).chain(0..self.next).find(|index| candidates.is_eligible(*index))?;
        self.next = (picked + 1) % count;
        Some(picked)
    }
}

//! Picks instances in turn.

use rand::{RngExt, rngs::SmallRng};

use super::{
    members::{Members, Replaced},
    method::{Candidates, Chooser},
};

/// Starts at a random index, so that clients that start together do not all pick the same instance.
#[derive(Default)]
pub(super) struct RoundRobin {
    next: usize,
}

impl Chooser for RoundRobin {
    fn update(&mut self, members: &Members, replaced: &Replaced, rng: &mut SmallRng) {
        let former_next = replaced.get(&self.next).map_or(members.list().get(self.next), Option::as_ref);
        self.next = match former_next {
            // If the next instance was removed, use its successor.
            Some(next) => members.rotation_from(next.id()).next().unwrap_or(0),
            None => rng.random_range(0..members.list().len().max(1)),
        };
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, _rng: &mut SmallRng) -> Option<usize> {
        let members = candidates.members;
        let mut rotation = members.rotation_from(members.list().get(self.next)?.id());
        let picked = rotation.find(|index| candidates.is_eligible(*index))?;
        // After a full turn, the same instance is next again.
        self.next = rotation.next().unwrap_or(self.next);
        Some(picked)
    }
}

//! Rendezvous hashing: a key goes to the instance with the highest score for it.

use rand::rngs::SmallRng;

use super::{
    members::{Members, Replaced},
    method::{Candidates, Chooser},
};
use crate::hash::{fraction, ln, xxh64};

/// An instance of weight w scores −w / ln u, where u is XXH64 of the key's hash (eight bytes, little endian), seeded
/// with XXH64 of the ID, as a fraction. Scores are independent, and an instance wins with probability equal to its
/// share of the weight.
#[derive(Default)]
pub(super) struct Rendezvous {
    /// Hashes of the ids.
    seeds: Vec<u64>,
}

impl Chooser for Rendezvous {
    fn update(&mut self, members: &Members, replaced: &Replaced, _rng: &mut SmallRng) {
        self.seeds.resize(members.list().len(), 0);
        for (&index, _) in replaced.range(..self.seeds.len()) {
            self.seeds[index] = xxh64(members.list()[index].id().as_bytes(), 0);
        }
    }

    fn pick(&mut self, candidates: &Candidates<'_>, key_hash: u64, _rng: &mut SmallRng) -> Option<usize> {
        let hash_bytes = key_hash.to_le_bytes();
        let score = |seed: u64, weight: u32| -f64::from(weight) / ln(fraction(xxh64(&hash_bytes, seed)));
        let scores = candidates.eligible().map(|(index, member)| (index, score(self.seeds[index], member.weight)));
        scores.max_by(|(_, a), (_, b)| a.total_cmp(b)).map(|(index, _)| index)
    }
}

//! Weighted round-robin that interleaves the instances.
//!
//! A [`Member`] is a service instance. Its *effective weight* is its weight while it is healthy, and otherwise 0.

use rand::{RngExt, rngs::SmallRng};

use super::{
    instance::{Member, find},
    method::{Candidates, Chooser},
};

/// Maximum picks skipped at start: enough to spread clients, and cheap for a large set.
const MAX_SKIPPED: usize = 256;

/// nginx's smooth weighted round-robin. On each call, every instance gains its weight in credit; the one with the most
/// is picked and loses the total gained. The sum is constant.
#[derive(Default)]
pub(super) struct SmoothWeighted {
    /// Credit per instance. Bounded by the total weight times the instance count, so it cannot overflow.
    credits: Vec<i64>,
}

impl Chooser for SmoothWeighted {
    fn update(&mut self, former: &[Member], members: &[Member], rng: &mut SmallRng) {
        let total = |members: &[Member]| members.iter().map(Member::effective_weight).sum::<u64>();
        let old_total = total(former);
        let new_total = total(members);

        // An instance keeps its credit, unless it is new or was not eligible. Credits are of the order of the total
        // weight, so they are rescaled to the new total. Otherwise, after a heavy instance left, a light one could need
        // many calls to earn back a large negative credit.
        let scaled = |credit: i64| (i128::from(credit) * i128::from(new_total) / i128::from(old_total.max(1))) as i64;
        let kept = |member: &Member| {
            let index = find(former, member.id()).filter(|index| former[*index].effective_weight() > 0)?;
            Some(scaled(self.credits[index]))
        };
        let mut credits = members.iter().map(|member| kept(member).unwrap_or(0)).collect::<Vec<_>>();

        // Spread the credit of removed instances over the others, to keep the sum near 0, where new instances start.
        let eligible_count = members.iter().filter(|member| member.effective_weight() > 0).count() as i64;
        let eligible = credits.iter().zip(members).filter(|(_, member)| member.effective_weight() > 0);
        let surplus = eligible.map(|(credit, _)| credit).sum::<i64>() / eligible_count.max(1);
        credits.iter_mut().for_each(|credit| *credit -= surplus);
        self.credits = credits;

        if old_total == 0 {
            // Skip a few picks, as Envoy does, so that clients do not all start with the heaviest instance.
            let candidates = Candidates { members, tried: &[] };
            for _ in 0..rng.random_range(0..members.len().clamp(1, MAX_SKIPPED)) {
                self.next_index(&candidates);
            }
        }
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, _rng: &mut SmallRng) -> Option<usize> {
        self.next_index(candidates)
    }
}

impl SmoothWeighted {
    fn next_index(&mut self, candidates: &Candidates<'_>) -> Option<usize> {
        let mut total = 0;
        let mut best = None;
        for (index, member) in candidates.eligible() {
            let weight = i64::from(member.weight);
            self.credits[index] += weight;
            total += weight;
            if best.is_none_or(|best: usize| self.credits[index] > self.credits[best]) {
                best = Some(index);
            }
        }
        let best = best?;
        self.credits[best] -= total;
        Some(best)
    }
}

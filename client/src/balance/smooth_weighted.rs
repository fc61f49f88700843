//! Weighted round-robin that interleaves the instances.
//!
//! An instance's *effective weight* is its weight while it is healthy, and otherwise 0.

use rand::{RngExt, rngs::SmallRng};

use super::{
    members::{Members, Replaced},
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
    /// The total effective weight for which the credits are scaled.
    scale: u64,
    /// Whether the members have changed since [`Self::rescale`]. A pick visits all members anyway, so it does that.
    is_stale: bool,
}

impl Chooser for SmoothWeighted {
    fn update(&mut self, members: &Members, replaced: &Replaced, _rng: &mut SmallRng) {
        // An instance keeps its credit, unless it is new or was not eligible.
        let kept = replaced.iter().filter_map(|(index, former)| {
            let former = former.as_ref().filter(|former| former.effective_weight() > 0)?;
            Some((members.index_of(former.id())?, self.credits[*index]))
        });
        let kept = kept.collect::<Vec<_>>();
        self.credits.resize(members.list().len(), 0);
        for (&index, _) in replaced.range(..self.credits.len()) {
            self.credits[index] = 0;
        }
        for (index, credit) in kept {
            self.credits[index] = credit;
        }

        self.is_stale = true;
        if members.totals().effective_weight == 0 {
            self.scale = 0;
        }
    }

    fn pick(&mut self, candidates: &Candidates<'_>, _position: u64, rng: &mut SmallRng) -> Option<usize> {
        if std::mem::take(&mut self.is_stale) {
            self.rescale(candidates.members, rng);
        }
        self.next_index(candidates)
    }
}

impl SmoothWeighted {
    /// Credits are of the order of the total weight, so they must follow it. Otherwise, after a heavy instance left, a
    /// light one could need many calls to earn back a large negative credit.
    fn rescale(&mut self, members: &Members, rng: &mut SmallRng) {
        let new_total = members.totals().effective_weight;
        let old_total = std::mem::replace(&mut self.scale, new_total);
        let scaled = |credit: i64| (i128::from(credit) * i128::from(new_total) / i128::from(old_total.max(1))) as i64;
        for (credit, member) in self.credits.iter_mut().zip(members.list()) {
            *credit = if member.effective_weight() > 0 { scaled(*credit) } else { 0 };
        }

        // Spread the credit of removed instances over the others, to keep the sum near 0, where new instances start.
        let candidates = Candidates { members, tried: &[] };
        let surplus = self.credits.iter().sum::<i64>() / candidates.eligible().count().max(1) as i64;
        self.credits.iter_mut().for_each(|credit| *credit -= surplus);

        if old_total == 0 && new_total > 0 {
            // Skip a few picks, as Envoy does, so that clients do not all start with the heaviest instance.
            for _ in 0..rng.random_range(0..members.list().len().min(MAX_SKIPPED)) {
                self.next_index(&candidates);
            }
        }
    }

    fn next_index(&mut self, candidates: &Candidates<'_>) -> Option<usize> {
        let mut total = 0;
        let mut best = None;
        for (index, member) in candidates.eligible() {
            let weight = i64::from(member.weight);
            self.credits[index] += weight;
            total += weight;
            // Of equal credits, the lowest ID wins.
            let beats = |best: usize| {
                let by_id = || candidates.members.list()[best].id().cmp(member.id());
                self.credits[index].cmp(&self.credits[best]).then_with(by_id).is_gt()
            };
            if best.is_none_or(beats) {
                best = Some(index);
            }
        }
        let best = best?;
        self.credits[best] -= total;
        Some(best)
    }
}

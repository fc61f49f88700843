//! The balancing methods, and the interface that they implement.

use rand::rngs::SmallRng;

use super::{
    error::{Error, check},
    instance::Member,
    members::{Members, Replaced},
    random::{Random, TwoChoices},
    rendezvous::Rendezvous,
    ring::Ring,
    round_robin::RoundRobin,
    smooth_weighted::SmoothWeighted,
};

/// The algorithm of a [`Balancer`](super::Balancer). See the module documentation for how to choose one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Method {
    /// Rotates through instances in ID order, ignoring weights. Each of n stable instances gets every n-th call.
    /// O(log n), or O(n) when skipping unavailable instances.
    RoundRobin,
    /// Weighted round-robin without bursts: weights 5, 1, 1 give a a b a c a a. In each full cycle, an instance gets
    /// exactly as many calls as its weight. O(n). Source: nginx, `upstream round robin`.
    SmoothWeighted,
    /// Picks uniformly at random. O(log n).
    Random,
    /// Picks at random in proportion to weight. O(log n).
    WeightedRandom,
    /// Samples two instances by weight and picks the one with fewer in-flight calls per weight. With n calls on n
    /// instances, the busiest has about log log n, versus log n / log log n for a random pick. O(log n). Source:
    /// Mitzenmacher, "The power of two choices in randomized load balancing", 2001.
    TwoChoices,
    /// Consistent hashing on a ring with up to 512 points per instance, depending on weight. Only the keys of a joining
    /// or leaving instance move, unless the largest weight crosses a power of two, which rescales all points. Shares
    /// are within about 5% of ideal (one standard deviation, for the heaviest instance). O(log n) and about
    /// 10 KiB per instance. Source: Karger and others, "Consistent hashing and random trees", 1997.
    Ring,
    /// Like `Ring`, but skips to the next instance while one has 1 + `epsilon` times its share of in-flight calls.
    /// `epsilon` is from 0.01 to 10; smaller values balance better but displace more keys. O(n). Source: Mirrokni,
    /// Thorup and Zadimoghaddam, "Consistent hashing with bounded loads", 2018.
    BoundedRing { epsilon: f64 },
    /// Sends each key to the instance that scores highest for it. Shares follow weights exactly. A join, leave or
    /// weight change moves the minimum number of keys, all to or from that instance. O(n), with no lookup table.
    /// Source: Thaler and Ravishankar, "Using name-based mappings to increase hit rates", 1998; weights by
    /// Schindelhauer and Schomaker, "Weighted distributed hash tables", 2005.
    Rendezvous,
}

impl Method {
    pub(super) fn chooser(self) -> Result<Box<dyn Chooser>, Error> {
        Ok(match self {
            Self::RoundRobin => Box::new(RoundRobin::default()),
            Self::SmoothWeighted => Box::new(SmoothWeighted::default()),
            Self::Random => Box::new(Random::equal()),
            Self::WeightedRandom => Box::new(Random::weighted()),
            Self::TwoChoices => Box::new(TwoChoices::default()),
            Self::Ring => Box::new(Ring::unbounded()),
            Self::BoundedRing { epsilon } => {
                check("epsilon", epsilon, 0.01..=10.0)?;
                Box::new(Ring::bounded(epsilon))
            }
            Self::Rendezvous => Box::new(Rendezvous::default()),
        })
    }
}

/// Implements a method over a set of instances that the balancer owns. A `Member` is one instance of that set, not a
/// member of the cluster.
pub(super) trait Chooser: Send {
    /// Catches up with the `replaced` indices. Those beyond the end of `members` no longer exist.
    fn update(&mut self, members: &Members, replaced: &Replaced, rng: &mut SmallRng);

    /// Returns the index of the chosen instance, or `None` if none is eligible. A call without a key has a random
    /// `key_hash`.
    fn pick(&mut self, candidates: &Candidates<'_>, key_hash: u64, rng: &mut SmallRng) -> Option<usize>;
}

/// The current instances, and those already tried for this call.
pub(super) struct Candidates<'a> {
    pub(super) members: &'a Members,
    /// Unique indices into `members`, ascending.
    pub(super) tried: &'a [usize],
}

impl Candidates<'_> {
    /// Returns the eligible instances with their indices.
    pub(super) fn eligible(&self) -> impl Iterator<Item = (usize, &Member)> {
        self.members.list().iter().enumerate().filter(|(index, _)| self.is_eligible(*index))
    }

    pub(super) fn is_eligible(&self, index: usize) -> bool {
        self.members.list()[index].effective_weight() > 0 && !self.tried.contains(&index)
    }
}

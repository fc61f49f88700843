//! Measures how voters are spread over *domains*, which are nodes and zones, and decides where a new voter may run.
//!
//! A voter's *neighbours* are the other voters in its domain. A replacement that has no more neighbours than the old
//! voter leaves the voters at least as evenly spread, so the cluster survives at least as many failures.

use std::collections::{BTreeMap, BTreeSet};

use super::observed::{ListedMember, Location, MemberId, Observed, Serial};

/// With fewer domains, one of them always holds a majority.
const DOMAINS_TO_SURVIVE_A_FAILURE: usize = 3;

#[derive(Clone, Copy)]
enum Domain {
    Zone,
    Node,
}

impl Domain {
    fn of(self, location: &Location) -> Option<&str> {
        match self {
            Self::Zone => location.zone.as_deref(),
            Self::Node => Some(&location.node),
        }
    }
}

/// A number of other voters in the same zone and on the same node. Zones are compared first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neighbours {
    in_zone: usize,
    on_node: usize,
}

/// The zones and nodes that a new voter should stay out of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Exclusions {
    pub zones: BTreeSet<String>,
    pub nodes: BTreeSet<String>,
    /// If false, they are only a preference.
    pub required: bool,
}

impl Exclusions {
    /// Returns whether the voter may run at this location.
    #[must_use]
    pub fn allow(&self, location: &Location) -> bool {
        let is_zone_excluded = location.zone.as_ref().is_some_and(|zone| self.zones.contains(zone));
        !(self.required && (is_zone_excluded || self.nodes.contains(&location.node)))
    }
}

/// The known locations of some voters.
pub(super) struct Spread<'a>(Vec<&'a Location>);

impl<'a> Spread<'a> {
    fn voters_by(&self, domain: Domain) -> BTreeMap<&'a str, usize> {
        let mut counts = BTreeMap::new();
        for name in self.0.iter().copied().filter_map(|location| domain.of(location)) {
            *counts.entry(name).or_default() += 1;
        }
        counts
    }

    /// An unknown location has no neighbours, which is the strictest limit for a replacement.
    pub(super) fn neighbours_at(&self, location: Option<&Location>) -> Neighbours {
        let count = |domain: Domain| self.voters_by(domain).get(domain.of(location?)?).copied();
        Neighbours { in_zone: count(Domain::Zone).unwrap_or(0), on_node: count(Domain::Node).unwrap_or(0) }
    }

    /// Excludes the domains in which a new voter would have more neighbours than `limit`.
    fn exclude_above(&self, limit: Neighbours) -> Exclusions {
        let crowded = |domain, limit: usize| {
            let counts = self.voters_by(domain).into_iter();
            counts.filter(|(_, voters)| *voters > limit).map(|(name, _)| name.to_owned()).collect()
        };
        Exclusions {
            zones: crowded(Domain::Zone, limit.in_zone),
            nodes: crowded(Domain::Node, limit.on_node),
            required: true,
        }
    }

    /// Returns how many zone failures and node failures the best choice of `size` of these voters survives.
    pub(super) fn failures_survived_at(&self, size: usize) -> [usize; 2] {
        [Domain::Zone, Domain::Node]
            .map(|domain| failures_survived(self.voters_by(domain).into_values().collect(), size))
    }
}

/// Takes voters from the fullest domains until `size` are left. Returns how many domains can then fail.
fn failures_survived(mut voters_by_domain: Vec<usize>, size: usize) -> usize {
    while voters_by_domain.iter().sum::<usize>() > size
        && let Some(fullest) = voters_by_domain.iter_mut().max()
    {
        *fullest -= 1;
    }

    voters_by_domain.sort_unstable();
    let mut failures = 0;
    while voters_by_domain.pop().is_some() && voters_by_domain.iter().sum::<usize>() > size / 2 {
        failures += 1;
    }
    failures
}

impl Observed {
    /// Returns where the member runs, or last ran.
    pub(super) fn location_of(&self, serial: Serial) -> Option<&Location> {
        let of_pod = self.pods.get(&serial).and_then(|pod| pod.location.as_ref());
        of_pod.or_else(|| self.disks.get(&serial)?.location.as_ref())
    }

    pub(super) fn location_of_member(&self, member: &ListedMember) -> Option<&Location> {
        self.location_of(member.serial?)
    }

    /// Returns the spread of all voters but `except`.
    pub(super) fn spread(&self, except: Option<MemberId>) -> Spread<'_> {
        let voters = self.member_list().into_iter().flat_map(|member_list| member_list.voters());
        let counted = voters.filter(|(id, _)| Some(*id) != except);
        Spread(counted.filter_map(|(_, voter)| self.location_of_member(voter)).collect())
    }

    /// Returns whether a node outside the exclusions accepts Pods. Only the scheduler knows if it has enough room.
    pub(super) fn has_open_node(&self, exclusions: &Exclusions) -> bool {
        self.nodes.iter().any(|node| node.open && exclusions.allow(&node.location))
    }

    /// Returns the exclusions under which replacing this voter leaves the cluster as well spread.
    pub(super) fn exclusions_to_keep_spread(&self, id: MemberId, voter: &ListedMember) -> Exclusions {
        let others = self.spread(Some(id));
        others.exclude_above(others.neighbours_at(self.location_of_member(voter)))
    }

    /// Returns the exclusions under which replacing this voter improves the spread. Returns `None` if no open node
    /// does that, or if even the best spread would survive no more failures.
    pub(super) fn exclusions_to_improve_spread(&self, id: MemberId, voter: &ListedMember) -> Option<Exclusions> {
        let location = self.location_of_member(voter)?;
        let others = self.spread(Some(id));
        let now = others.neighbours_at(Some(location));
        [Domain::Zone, Domain::Node].into_iter().find_map(|domain| {
            let limit = match domain {
                Domain::Zone => Neighbours { in_zone: now.in_zone.checked_sub(1)?, ..now },
                Domain::Node => Neighbours { on_node: now.on_node.checked_sub(1)?, ..now },
            };
            let exclusions = others.exclude_above(limit);
            (self.could_survive_more(domain) && self.has_open_node(&exclusions)).then_some(exclusions)
        })
    }

    fn could_survive_more(&self, domain: Domain) -> bool {
        let counts = self.spread(None).voters_by(domain);
        let size: usize = counts.values().sum();
        let open = self.nodes.iter().filter(|node| node.open).filter_map(|node| domain.of(&node.location));
        let usable: BTreeSet<_> = open.chain(counts.keys().copied()).collect();
        let best = failures_survived(vec![size; usable.len().min(size)], size);
        best > failures_survived(counts.into_values().collect(), size)
    }

    /// Returns the spread of the voters and this learner.
    fn spread_with(&self, learner: Option<Serial>) -> Spread<'_> {
        let mut spread = self.spread(None);
        spread.0.extend(learner.and_then(|serial| self.location_of(serial)));
        spread
    }

    /// Returns whether the cluster would survive fewer zone or node failures if this learner voted too.
    pub(super) fn is_weakened_by(&self, learner: Serial) -> bool {
        let survived = |spread: Spread<'_>| spread.failures_survived_at(spread.0.len());
        let before = survived(self.spread(None));
        let after = survived(self.spread_with(Some(learner)));
        after.into_iter().zip(before).any(|(after, before)| after < before)
    }

    /// Returns the exclusions that keep an additional voter from giving a domain a majority at the next odd size.
    /// `partner` is a learner that will be promoted just before it.
    pub(super) fn exclusions_to_grow(&self, partner: Option<Serial>) -> Exclusions {
        let spread = self.spread_with(partner);
        let largest_minority = spread.0.len().div_ceil(2);
        let limit = |domain| {
            let can_survive = spread.voters_by(domain).len() >= DOMAINS_TO_SURVIVE_A_FAILURE;
            if can_survive { largest_minority - 1 } else { usize::MAX }
        };
        spread.exclude_above(Neighbours { in_zone: limit(Domain::Zone), on_node: limit(Domain::Node) })
    }

    /// Names a node or zone that holds a majority of the voters. A Kubernetes with one node, or with one or two zones,
    /// is not expected to survive the failure of one. If the nodes are unknown, it is assumed to have several.
    #[must_use]
    pub fn single_point_of_failure(&self) -> Option<String> {
        let size = Some(self.member_list()?.voters().count()).filter(|size| *size > 1)?;
        let min_nodes = if self.nodes.is_empty() { 1 } else { 2 };
        let kinds = [(Domain::Node, "node", min_nodes), (Domain::Zone, "zone", DOMAINS_TO_SURVIVE_A_FAILURE)];
        kinds.into_iter().find_map(|(domain, kind, min_domains)| {
            let counts = self.spread(None).voters_by(domain);
            let (name, _) = counts.iter().find(|(_, voters)| **voters > size / 2)?;
            let eligible = self.nodes.iter().filter_map(|node| domain.of(&node.location));
            let known: BTreeSet<_> = eligible.chain(counts.keys().copied()).collect();
            (known.len() >= min_domains).then(|| format!("{kind} {name}"))
        })
    }
}

//! Models nodes, zones and the scheduler, which may choose any node that a Pod is allowed on. A disk stays on the first
//! node of its Pod.

use std::collections::{BTreeMap, BTreeSet};

use conclave_operator::plan::{DiskState, Location, Node, Serial};

use super::{moves::Move, world::World};

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Nodes {
    pub(crate) all: Vec<Node>,
    /// The user requires that no two Pods share a node.
    pub(crate) anti_affinity: bool,
    pub(crate) drains_left: u8,
    pub(crate) claim_deletions_left: u8,
    /// The index of the node that holds each disk.
    pub(crate) volumes: BTreeMap<Serial, usize>,
    /// The indexes of nodes without room for a new member, which only the scheduler knows.
    pub(crate) full: BTreeSet<usize>,
}

impl Nodes {
    /// Makes one node for each letter, which names its zone. A capital letter stands for a cordoned node.
    pub(crate) fn in_zones(zones: &str) -> Self {
        let node = |(index, zone): (usize, char)| Node {
            location: Location { node: index.to_string(), zone: Some(zone.to_lowercase().to_string()) },
            open: zone.is_lowercase(),
        };
        Self {
            all: zones.chars().enumerate().map(node).collect(),
            anti_affinity: false,
            drains_left: 0,
            claim_deletions_left: 0,
            volumes: BTreeMap::new(),
            full: BTreeSet::new(),
        }
    }
}

/// The number of voters, and how many node failures and zone failures they survive.
#[derive(Debug)]
pub(crate) struct Tolerance {
    voters: usize,
    failures: [usize; 2],
    /// The same for the best odd cluster that an even one contains.
    failures_at_odd_size: [usize; 2],
}

impl World {
    /// Returns the scheduler's choices, with the emptiest node first.
    pub(crate) fn scheduling(&self) -> Vec<Move> {
        let Some(nodes) = &self.nodes else { return Vec::new() };
        let mut choices = Vec::new();
        for (serial, pending) in self.pods.iter().filter(|(_, pod)| pod.location.is_none()) {
            for (index, node) in nodes.all.iter().enumerate() {
                let load = self.pods.values().filter(|pod| pod.location.as_ref() == Some(&node.location)).count();
                let fits = node.open
                    && (load == 0 || !nodes.anti_affinity)
                    && nodes.volumes.get(serial).map_or(!nodes.full.contains(&index), |pinned| *pinned == index)
                    && pending.exclusions.as_ref().is_none_or(|exclusions| exclusions.allow(&node.location));
                choices.extend(fits.then_some((load, *serial, index)));
            }
        }
        choices.sort_unstable();
        choices.into_iter().map(|(_, serial, index)| Move::Schedule(serial, index)).collect()
    }

    pub(crate) fn node_returns(&self) -> Vec<Move> {
        let nodes = self.nodes.iter().flat_map(|nodes| nodes.all.iter().enumerate());
        nodes.filter(|(_, node)| !node.open).map(|(index, _)| Move::Uncordon(index)).collect()
    }

    /// The nodes are interchangeable enough that the faults need to hit only the first node and the oldest claim.
    pub(crate) fn node_faults(&self) -> Vec<Move> {
        let Some(nodes) = &self.nodes else { return Vec::new() };
        let drain = (nodes.drains_left > 0).then_some(Move::Drain(0));
        let claim =
            self.disks.iter().find(|(_, disk)| nodes.claim_deletions_left > 0 && disk.state == DiskState::Intact);
        drain.into_iter().chain(claim.map(|(serial, _)| Move::DeleteClaim(*serial))).collect()
    }

    pub(crate) fn schedule(&mut self, serial: Serial, index: usize) -> Option<()> {
        let nodes = self.nodes.as_mut()?;
        nodes.volumes.insert(serial, index);
        let pod = self.pods.get_mut(&serial)?;
        // They no longer matter, and would tell equivalent states apart.
        pod.exclusions = None;
        pod.location = Some(nodes.all[index].location.clone());
        Some(())
    }

    pub(crate) fn drain(&mut self, index: usize) -> Option<()> {
        let nodes = self.nodes.as_mut()?;
        nodes.drains_left -= 1;
        nodes.all[index].open = false;
        self.pods.retain(|_, pod| pod.location.as_ref() != Some(&nodes.all[index].location));
        self.excuse()
    }

    pub(crate) fn delete_claim(&mut self, serial: Serial) -> Option<()> {
        self.nodes.as_mut()?.claim_deletions_left -= 1;
        self.change_disk(serial, |disk| disk.state = DiskState::Leaving);
        self.excuse()
    }

    /// A voter that is only stopped counts as working. One whose data is lost or marked for deletion does not.
    pub(crate) fn tolerance(&self) -> Option<Tolerance> {
        let nodes = self.nodes.as_ref()?;
        let mut by_node = Vec::new();
        let mut by_zone = Vec::new();
        for (id, voter) in self.raft.as_ref()?.voters() {
            let has_data =
                self.data.get(&voter.serial) == Some(&Some(id)) && self.disks[&voter.serial].state == DiskState::Intact;
            let location = has_data.then(|| &nodes.all[nodes.volumes[&voter.serial]].location);
            by_node.push(location.map(|location| location.node.as_str()));
            by_zone.push(location.and_then(|location| location.zone.as_deref()));
        }
        Some(Tolerance {
            voters: by_node.len(),
            failures: [failures_survived(&by_node), failures_survived(&by_zone)],
            failures_at_odd_size: [failures_survived_at_odd_size(&by_node), failures_survived_at_odd_size(&by_zone)],
        })
    }

    /// Checks that a step has lowered the tolerance no more than a smaller number of voters must.
    ///
    /// Voters change one at a time, and an even number on three domains cannot survive a failure. That is allowed only
    /// if the next step can end it: by a removal, or by the promotion of a learner that has already caught up.
    pub(crate) fn check_tolerance(&self, before: Option<Tolerance>, excused: bool) -> Result<(), String> {
        let (Some(before), Some(after)) = (before, self.tolerance()) else { return Ok(()) };
        let possible = (self.desired.replicas as usize - 1) / 2;
        let mut members = self.raft.iter().flat_map(|raft| raft.members.values());
        let is_passing =
            excused || after.voters <= before.voters || members.any(|member| !member.voter && member.intact);
        let survived = if is_passing { after.failures_at_odd_size } else { after.failures };
        let is_kept = (0..2).all(|kind| survived[kind] >= before.failures_at_odd_size[kind].min(possible));
        if is_kept { Ok(()) } else { Err(format!("fewer failures are survived: {before:?} became {after:?}")) }
    }

    /// Returns whether a node, and a zone, may fail if there are three of them.
    pub(crate) fn is_spread(&self) -> bool {
        let (Some(nodes), Some(tolerance)) = (&self.nodes, self.tolerance()) else { return true };
        let zones: BTreeSet<_> = nodes.all.iter().map(|node| &node.location.zone).collect();
        let mut kinds = [nodes.all.len(), zones.len()].into_iter().zip(tolerance.failures);
        tolerance.voters < 3 || kinds.all(|(domains, failures)| domains < 3 || failures > 0)
    }
}

fn failures_survived_at_odd_size(domains: &[Option<&str>]) -> usize {
    if domains.len().is_multiple_of(2) {
        let without = |index: usize| failures_survived(&[&domains[..index], &domains[index + 1..]].concat());
        return (0..domains.len()).map(without).max().unwrap_or(0);
    }
    failures_survived(domains)
}

fn failures_survived(domains: &[Option<&str>]) -> usize {
    let working: Vec<_> = domains.iter().copied().flatten().collect();
    failures_to_stop(&working, domains.len() / 2 + 1).saturating_sub(1)
}

/// Tries every order of failures, so that it shares no reasoning with the planner.
fn failures_to_stop(working: &[&str], quorum: usize) -> usize {
    if working.len() < quorum {
        return 0;
    }
    let after = |failed: &&str| {
        let left: Vec<_> = working.iter().copied().filter(|domain| domain != failed).collect();
        1 + failures_to_stop(&left, quorum)
    };
    working.iter().map(after).min().unwrap_or(0)
}

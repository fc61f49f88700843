//! Assigns *slots*, the numbered partitions of the data, to weighted nodes. Performs no I/O.
//!
//! An unassigned slot goes to the highest-hashing node with spare capacity: rendezvous hashing (Thaler and Ravishankar,
//! 1998) with bounded loads (Mirrokni, Thorup and Zadimoghaddam, 2018). Unlike in those papers, the previous table is
//! known, so slots move only when necessary.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::hash::xxh64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    /// Names and weights, sorted by name.
    pub(super) nodes: Vec<(String, u32)>,
    /// For each slot, the index in `nodes` of its owner. Empty if all weights are 0.
    #[serde(rename = "slots")]
    owners: Vec<usize>,
}

impl Table {
    /// Returns the name of the node that owns `slot`.
    pub(super) fn node(&self, slot: u32) -> Option<&str> {
        let index = *self.owners.get(slot as usize)?;
        let (name, _weight) = self.nodes.get(index)?;
        Some(name)
    }

    /// Returns a table that gives each node its *share*, a number of slots in proportion to its weight, and takes as
    /// few slots as possible from their current owners.
    pub(super) fn balanced<'a>(
        slot_count: u32,
        weights: BTreeMap<String, u32>,
        current_owner: impl Fn(u32) -> Option<&'a str>,
    ) -> Self {
        let nodes = Vec::from_iter(weights);
        if nodes.iter().all(|(_, weight)| *weight == 0) {
            return Self { nodes, owners: Vec::new() };
        }

        // A node keeps its slots, up to its new share.
        let index_of = |wanted| nodes.binary_search_by_key(&wanted, |(name, _)| name.as_str()).ok();
        let mut owners: Vec<_> = (0..slot_count).map(|slot| index_of(current_owner(slot)?)).collect();
        let mut capacity = shares(&nodes, &owners);
        for owner in &mut owners {
            match *owner {
                Some(node) if capacity[node] > 0 => capacity[node] -= 1,
                _ => *owner = None,
            }
        }

        // The other slots go to nodes that still have capacity.
        let seeds: Vec<_> = nodes.iter().map(|(name, _)| xxh64(name.as_bytes(), 0)).collect();
        let mut assign = |slot: u32| {
            let with_capacity = (0..nodes.len()).filter(|node| capacity[*node] > 0);
            let node = with_capacity
                .max_by_key(|node| xxh64(&slot.to_le_bytes(), seeds[*node]))
                .expect("the shares add up to the total");
            capacity[node] -= 1;
            node
        };
        let owners = (0..).zip(owners).map(|(slot, owner)| owner.unwrap_or_else(|| assign(slot))).collect();
        Self { nodes, owners }
    }
}

/// Returns each node's share: `total_slots * weight / total_weight`, rounded up or down so that the shares add up.
/// Nodes that would otherwise lose a slot are rounded up first, and then those with the largest remainder.
///
/// `current_owners` has, for each slot, the index in `nodes` of its owner, or `None` if none of `nodes` owns it.
fn shares(nodes: &[(String, u32)], current_owners: &[Option<usize>]) -> Vec<u64> {
    let total_slots = current_owners.len() as u64;
    let total_weight: u64 = nodes.iter().map(|(_, weight)| u64::from(*weight)).sum();
    let numerators = nodes.iter().map(|(_, weight)| total_slots * u64::from(*weight));
    let mut shares: Vec<_> = numerators.clone().map(|numerator| numerator / total_weight).collect();
    let remainders: Vec<_> = numerators.map(|numerator| numerator % total_weight).collect();

    let mut current_counts = vec![0; nodes.len()];
    for node in current_owners.iter().flatten() {
        current_counts[*node] += 1;
    }

    // Hand out the slots that rounding down has left over.
    let leftover = total_slots - shares.iter().sum::<u64>();
    let mut rounded_down: Vec<_> = (0..nodes.len()).filter(|node| remainders[*node] > 0).collect();
    rounded_down.sort_by_key(|node| {
        let would_lose_a_slot = current_counts[*node] > shares[*node];
        Reverse((would_lose_a_slot, remainders[*node]))
    });
    for node in rounded_down.into_iter().take(leftover as usize) {
        shares[node] += 1;
    }
    shares
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    const SLOT_COUNT: u32 = 6;

    /// Returns whether each node is less than one slot away from its exact proportion.
    fn is_fair(table: &Table) -> bool {
        let total_weight: u32 = table.nodes.iter().map(|(_, weight)| weight).sum();
        table.nodes.iter().enumerate().all(|(node, (_, weight))| {
            let actual = table.owners.iter().filter(|owner| **owner == node).count() as f64;
            let exact = f64::from(SLOT_COUNT * *weight) / f64::from(total_weight);
            (actual - exact).abs() < 1.0
        })
    }

    /// Draws up to four nodes from six names, so that successive results overlap. The last has a positive weight.
    fn random_weights(rng: &mut SmallRng) -> BTreeMap<String, u32> {
        let mut weights = BTreeMap::new();
        for min_weight in [0_u32, 0, 0, 1] {
            let name: i32 = rng.random_range(0..6);
            weights.insert(name.to_string(), rng.random_range(min_weight..5));
        }
        weights
    }

    /// Returns every way to assign the slots to `nodes`. It counts in base `nodes.len()` with one digit for each slot,
    /// and takes the digit as the slot's owner.
    fn all_tables(nodes: &[(String, u32)]) -> impl Iterator<Item = Table> {
        let base = nodes.len();
        (0..base.pow(SLOT_COUNT)).map(move |number| {
            let owners = (0..SLOT_COUNT).map(|slot| number / base.pow(slot) % base).collect();
            Table { nodes: nodes.to_vec(), owners }
        })
    }

    fn moved_slots(before: &Table, after: &Table) -> usize {
        (0..SLOT_COUNT).filter(|slot| before.node(*slot) != after.node(*slot)).count()
    }

    #[test]
    fn rebalancing_moves_the_fewest_slots() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut before = Table::default();
        for _ in 0..300 {
            let after = Table::balanced(SLOT_COUNT, random_weights(&mut rng), |slot| before.node(slot));
            assert_eq!(after.owners.len(), SLOT_COUNT as usize);
            assert!(is_fair(&after), "{after:?}");

            let fewest = all_tables(&after.nodes).filter(is_fair).map(|table| moved_slots(&before, &table)).min();
            assert_eq!(Some(moved_slots(&before, &after)), fewest, "{before:?} {after:?}");
            before = after;
        }
    }

    #[test]
    fn zero_weight_nodes_get_no_slots() {
        assert_eq!(Table::balanced(4, [("a".to_owned(), 0)].into(), |_| Some("a")).node(0), None);
    }
}

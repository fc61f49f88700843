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
    /// Indices into `nodes`. Empty if all weights are 0.
    slots: Vec<usize>,
}

impl Table {
    pub(super) fn node(&self, slot: u32) -> Option<&str> {
        let index = *self.slots.get(slot as usize)?;
        let (name, _weight) = self.nodes.get(index)?;
        Some(name)
    }

    /// Returns the balanced table that is closest to the current assignment.
    pub(super) fn balanced<'a>(
        slots: u32,
        nodes: BTreeMap<String, u32>,
        current_owner: impl Fn(u32) -> Option<&'a str>,
    ) -> Self {
        let nodes = Vec::from_iter(nodes);
        if nodes.iter().all(|(_, weight)| *weight == 0) {
            return Self { nodes, slots: Vec::new() };
        }

        // A node keeps its slots, up to its new share.
        let index = |name| nodes.binary_search_by_key(&name, |(name, _)| name.as_str()).ok();
        let mut kept: Vec<_> = (0..slots).map(|slot| index(current_owner(slot)?)).collect();
        let mut capacity = shares(&nodes, &kept);
        for owner in &mut kept {
            match *owner {
                Some(node) if capacity[node] > 0 => capacity[node] -= 1,
                _ => *owner = None,
            }
        }

        // The other slots go to nodes that still have capacity.
        let seeds: Vec<_> = nodes.iter().map(|(name, _)| xxh64(name.as_bytes(), 0)).collect();
        let mut choose = |slot: u32| {
            let open = (0..nodes.len()).filter(|node| capacity[*node] > 0);
            let node = open
                .max_by_key(|node| xxh64(&slot.to_le_bytes(), seeds[*node]))
                .expect("the shares add up to the total");
            capacity[node] -= 1;
            node
        };
        let slots = (0..).zip(kept).map(|(slot, node)| node.unwrap_or_else(|| choose(slot))).collect();
        Self { nodes, slots }
    }
}

/// Returns each node's slot count, rounding up first for nodes that would otherwise lose a slot.
/// `slots` holds the index of each slot's current node.
fn shares(nodes: &[(String, u32)], slots: &[Option<usize>]) -> Vec<u64> {
    let total_slots = slots.len() as u64;
    let total_weight: u64 = nodes.iter().map(|(_, weight)| u64::from(*weight)).sum();
    let scaled = || nodes.iter().map(|(_, weight)| total_slots * u64::from(*weight));
    let mut shares: Vec<_> = scaled().map(|scaled| scaled / total_weight).collect();
    let remainders: Vec<_> = scaled().map(|scaled| scaled % total_weight).collect();

    let mut owned = vec![0; nodes.len()];
    for node in slots.iter().flatten() {
        owned[*node] += 1;
    }

    // Hand out the slots that rounding down has left over.
    let leftover = total_slots - shares.iter().sum::<u64>();
    let mut rounded_down: Vec<_> = (0..nodes.len()).filter(|node| remainders[*node] > 0).collect();
    rounded_down.sort_by_key(|node| {
        let would_lose_a_slot = owned[*node] > shares[*node];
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

    fn is_fair(table: &Table) -> bool {
        let sum: u32 = table.nodes.iter().map(|(_, weight)| weight).sum();
        table.nodes.iter().enumerate().all(|(index, (_, weight))| {
            let has = table.slots.iter().filter(|node| **node == index).count() as u32;
            (has * sum).abs_diff(table.slots.len() as u32 * weight) < sum
        })
    }

    /// Compares against every possible table of six slots.
    #[test]
    fn rebalancing_moves_the_fewest_slots() {
        let (mut rng, mut before) = (SmallRng::seed_from_u64(1), Table::default());
        for _ in 0..300 {
            let nodes = (0..4).map(|n| (rng.random_range(0..6).to_string(), rng.random_range(n / 3..5))).collect();
            let after = Table::balanced(6, nodes, |slot| before.node(slot));
            let moved = |table: &Table| (0..6).filter(|slot| table.node(*slot) != before.node(*slot)).count();
            let base = after.nodes.len();
            let digits = |number| (0..6).map(|digit| number / base.pow(digit) % base).collect();
            let all = (0..base.pow(6)).map(|number| Table { slots: digits(number), nodes: after.nodes.clone() });
            assert!(is_fair(&after) && after.slots.len() == 6, "{after:?}");
            assert_eq!(
                Some(moved(&after)),
                all.filter(is_fair).map(|table| moved(&table)).min(),
                "{before:?} {after:?}"
            );
            before = after;
        }
    }

    #[test]
    fn zero_weight_nodes_get_no_slots() {
        assert_eq!(Table::balanced(4, [("a".to_owned(), 0)].into(), |_| Some("a")).node(0), None);
    }
}

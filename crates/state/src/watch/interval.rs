//! An interval tree that finds the ranges containing a key. It is a treap ordered by range, in which each node tracks
//! its subtree's furthest end.
//!
//! A query takes O(log n), plus at most that much per match, regardless of overlap. A segment map would need O(n²)
//! memory for nested ranges, which clients control. Priorities derive from a counter, so the same requests build the
//! same tree. The expected depth is O(log n).

use std::cmp::Ordering;

use bytes::Bytes;

/// A range `from <= key < to`; without `to` it is open to the end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interval {
    pub(super) from: Bytes,
    pub(super) to: Option<Bytes>,
}

impl Ord for Interval {
    fn cmp(&self, other: &Self) -> Ordering {
        self.from.cmp(&other.from).then_with(|| cmp_end(self.to.as_deref(), other.to.as_deref()))
    }
}

impl PartialOrd for Interval {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Open ends come last.
fn cmp_end(a: Option<&[u8]>, b: Option<&[u8]>) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(a), Some(b)) => a.cmp(b),
    }
}

/// A node's arena index, or `NIL`. The watcher limit is far below 2^32 - 1.
type NodeIndex = u32;
const NIL: NodeIndex = u32::MAX;

#[derive(Debug)]
struct Node<T> {
    interval: Interval,
    value: T,
    priority: u64,
    left: NodeIndex,
    right: NodeIndex,
    /// The node at or below this one whose range ends last.
    furthest: NodeIndex,
}

/// Ranges with a value each.
#[derive(Debug)]
pub(super) struct IntervalMap<T> {
    nodes: Vec<Option<Node<T>>>,
    free: Vec<NodeIndex>,
    root: NodeIndex,
    /// Counts all insertions so far, and seeds the priorities.
    inserted: u64,
}

impl<T> Default for IntervalMap<T> {
    fn default() -> Self {
        Self { nodes: Vec::new(), free: Vec::new(), root: NIL, inserted: 0 }
    }
}

impl<T> IntervalMap<T> {
    pub(super) fn get_mut(&mut self, interval: &Interval) -> Option<&mut T> {
        let mut at = self.root;
        while at != NIL {
            at = match interval.cmp(&self.node(at).interval) {
                Ordering::Less => self.node(at).left,
                Ordering::Greater => self.node(at).right,
                Ordering::Equal => return Some(&mut self.node_mut(at).value),
            };
        }
        None
    }

    /// The range must not be in the map yet.
    pub(super) fn insert(&mut self, interval: Interval, value: T) {
        self.inserted += 1;
        let priority = scatter(self.inserted);
        let (left, right) = self.split(self.root, &interval);
        let index = self.allocate(Node { interval, value, priority, left: NIL, right: NIL, furthest: NIL });
        self.update_furthest(index);
        let left = self.merge(left, index);
        self.root = self.merge(left, right);
    }

    pub(super) fn remove(&mut self, interval: &Interval) -> Option<T> {
        let (root, removed) = self.unlink(self.root, interval);
        self.root = root;

        let removed = removed?;
        let node = self.nodes[removed as usize].take().expect("a tree index refers to a node");
        self.free.push(removed);
        Some(node.value)
    }

    /// Calls `visit` for each range that holds `key`, in order of ranges.
    pub(super) fn for_each_containing(&self, key: &[u8], visit: &mut impl FnMut(&T)) {
        self.for_each_containing_in_subtree(self.root, key, visit);
    }

    fn for_each_containing_in_subtree(&self, at: NodeIndex, key: &[u8], visit: &mut impl FnMut(&T)) {
        if at == NIL {
            return;
        }
        let node = self.node(at);
        // All ranges in this subtree end at or before the key.
        if !ends_after(&self.node(node.furthest).interval, key) {
            return;
        }
        self.for_each_containing_in_subtree(node.left, key, visit);
        // Ranges in the right subtree also start after the key.
        if node.interval.from.as_ref() > key {
            return;
        }
        if ends_after(&node.interval, key) {
            visit(&node.value);
        }
        self.for_each_containing_in_subtree(node.right, key, visit);
    }

    /// Splits the tree at `at` into the ranges less than `interval` and the rest.
    fn split(&mut self, at: NodeIndex, interval: &Interval) -> (NodeIndex, NodeIndex) {
        if at == NIL {
            return (NIL, NIL);
        }
        if self.node(at).interval < *interval {
            let (left, right) = self.split(self.node(at).right, interval);
            self.node_mut(at).right = left;
            self.update_furthest(at);
            (at, right)
        } else {
            let (left, right) = self.split(self.node(at).left, interval);
            self.node_mut(at).left = right;
            self.update_furthest(at);
            (left, at)
        }
    }

    /// Merges two trees. All of `left` must sort before all of `right`.
    fn merge(&mut self, left: NodeIndex, right: NodeIndex) -> NodeIndex {
        if left == NIL {
            return right;
        }
        if right == NIL {
            return left;
        }
        if self.node(left).priority > self.node(right).priority {
            let joined = self.merge(self.node(left).right, right);
            self.node_mut(left).right = joined;
            self.update_furthest(left);
            left
        } else {
            let joined = self.merge(left, self.node(right).left);
            self.node_mut(right).left = joined;
            self.update_furthest(right);
            right
        }
    }

    /// Unlinks `interval` from the tree at `at`. Returns the new root and the unlinked node.
    fn unlink(&mut self, at: NodeIndex, interval: &Interval) -> (NodeIndex, Option<NodeIndex>) {
        if at == NIL {
            return (NIL, None);
        }
        let left = self.node(at).left;
        let right = self.node(at).right;
        let removed = match interval.cmp(&self.node(at).interval) {
            Ordering::Equal => return (self.merge(left, right), Some(at)),
            Ordering::Less => {
                let (left, removed) = self.unlink(left, interval);
                self.node_mut(at).left = left;
                removed
            }
            Ordering::Greater => {
                let (right, removed) = self.unlink(right, interval);
                self.node_mut(at).right = right;
                removed
            }
        };
        self.update_furthest(at);
        (at, removed)
    }

    /// Recomputes `furthest` from the node and its children.
    fn update_furthest(&mut self, at: NodeIndex) {
        let node = self.node(at);
        let mut furthest = at;
        for child in [node.left, node.right] {
            if child != NIL {
                let candidate = self.node(child).furthest;
                let a = &self.node(candidate).interval;
                let b = &self.node(furthest).interval;
                if cmp_end(a.to.as_deref(), b.to.as_deref()) == Ordering::Greater {
                    furthest = candidate;
                }
            }
        }
        self.node_mut(at).furthest = furthest;
    }

    fn allocate(&mut self, node: Node<T>) -> NodeIndex {
        if let Some(index) = self.free.pop() {
            self.nodes[index as usize] = Some(node);
            index
        } else {
            self.nodes.push(Some(node));
            NodeIndex::try_from(self.nodes.len() - 1).expect("watchers are bounded far below 2^32")
        }
    }

    fn node(&self, at: NodeIndex) -> &Node<T> {
        self.nodes[at as usize].as_ref().expect("a tree index refers to a node")
    }

    fn node_mut(&mut self, at: NodeIndex) -> &mut Node<T> {
        self.nodes[at as usize].as_mut().expect("a tree index refers to a node")
    }
}

fn ends_after(interval: &Interval, key: &[u8]) -> bool {
    interval.to.as_ref().is_none_or(|to| to.as_ref() > key)
}

/// Mixes a counter into 64 bits (the SplitMix64 finalizer).
pub(super) fn scatter(n: u64) -> u64 {
    let mut z = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    fn key(rng: &mut ChaCha8Rng) -> Bytes {
        let len = rng.random_range(0..3);
        (0..len).map(|_| rng.random_range(b'a'..b'e')).collect()
    }

    /// Compares the tree with a linear scan.
    #[test]
    fn stab_matches_a_linear_scan() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut map = IntervalMap::default();
        let mut naive: Vec<(Interval, u64)> = Vec::new();
        for n in 0..20_000 {
            let interval = Interval { from: key(&mut rng), to: rng.random_bool(0.8).then(|| key(&mut rng)) };
            match naive.iter().position(|(at, _)| *at == interval) {
                Some(found) if rng.random_bool(0.6) => {
                    assert_eq!(map.remove(&interval), Some(naive.remove(found).1));
                }
                Some(found) => assert_eq!(map.get_mut(&interval).copied(), Some(naive[found].1)),
                None => {
                    assert_eq!(map.get_mut(&interval).copied(), None);
                    assert_eq!(map.remove(&interval), None);
                    map.insert(interval.clone(), n);
                    naive.push((interval, n));
                    naive.sort();
                }
            }
            let key = key(&mut rng);
            let mut found = Vec::new();
            map.for_each_containing(&key, &mut |value| found.push(*value));
            let expected: Vec<_> = naive
                .iter()
                .filter(|(at, _)| at.from <= key && at.to.as_ref().is_none_or(|to| key < *to))
                .map(|(_, value)| *value)
                .collect();
            assert_eq!(found, expected, "at {n}");
        }
    }

    /// Sorted insertions must not degrade the tree to a list.
    #[test]
    fn ordered_ranges_stay_shallow() {
        let mut map = IntervalMap::default();
        for n in 0..10_000_u32 {
            let from = Bytes::copy_from_slice(&n.to_be_bytes());
            map.insert(Interval { from, to: Some(Bytes::copy_from_slice(&(n + 1).to_be_bytes())) }, n);
        }
        fn depth(map: &IntervalMap<u32>, at: NodeIndex) -> usize {
            if at == NIL { 0 } else { 1 + depth(map, map.node(at).left).max(depth(map, map.node(at).right)) }
        }
        // Expected about 2 ln n = 18; 60 leaves the chance of a false alarm negligible, and the tree is deterministic.
        assert!(depth(&map, map.root) < 60);
    }
}

//! A set of instances in which one can join, change or leave without a pass over the others.

use std::{collections::BTreeMap, ops::Bound};

use super::instance::Member;

/// For each index that was written since the previous update, the member that it held then, if any.
pub(super) type Replaced = BTreeMap<usize, Option<Member>>;

/// The members have consecutive indices in no particular order: the last one takes the index of one that leaves.
#[derive(Default)]
pub(super) struct Members {
    list: Vec<Member>,
    /// By ID.
    indices: BTreeMap<String, usize>,
    replaced: Replaced,
    totals: Totals,
}

/// Sums over all members.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) healthy: usize,
    pub(super) weight: u64,
    pub(super) effective_weight: u64,
}

impl Members {
    pub(super) fn list(&self) -> &[Member] {
        &self.list
    }

    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    pub(super) fn index_of(&self, id: &str) -> Option<usize> {
        self.indices.get(id).copied()
    }

    pub(super) fn get(&self, id: &str) -> Option<&Member> {
        self.index_of(id).map(|index| &self.list[index])
    }

    /// Returns all indices in ID order. Starts at `id` or its successor, and wraps around.
    pub(super) fn rotation_from<'a>(&'a self, id: &str) -> impl Iterator<Item = usize> + use<'a> {
        let onwards = self.indices.range::<str, _>((Bound::Included(id), Bound::Unbounded));
        onwards.chain(&self.indices).take(self.list.len()).map(|(_, index)| *index)
    }

    /// Adds `member`, or replaces the one with its ID.
    pub(super) fn set(&mut self, member: Member) {
        let Some(index) = self.index_of(member.id()) else {
            self.totals.add(&member);
            self.replaced.entry(self.list.len()).or_insert(None);
            self.indices.insert(member.id().to_owned(), self.list.len());
            self.list.push(member);
            return;
        };

        let known = &mut self.list[index];
        if (known.weight, known.healthy) != (member.weight, member.healthy) {
            self.totals.subtract(known);
            self.totals.add(&member);
            let former = std::mem::replace(known, member);
            self.replaced.entry(index).or_insert(Some(former));
        }
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Member> {
        let index = self.indices.remove(id)?;
        for written in [index, self.list.len() - 1] {
            self.replaced.entry(written).or_insert_with(|| Some(self.list[written].clone()));
        }

        let removed = self.list.swap_remove(index);
        if let Some(moved) = self.list.get(index) {
            self.indices.insert(moved.id().to_owned(), index);
        }
        self.totals.subtract(&removed);
        Some(removed)
    }

    /// Returns what has changed since the previous call.
    pub(super) fn take_replaced(&mut self) -> Replaced {
        std::mem::take(&mut self.replaced)
    }
}

impl Totals {
    fn add(&mut self, member: &Member) {
        self.healthy += usize::from(member.healthy);
        self.weight += u64::from(member.weight);
        self.effective_weight += member.effective_weight();
    }

    fn subtract(&mut self, member: &Member) {
        self.healthy -= usize::from(member.healthy);
        self.weight -= u64::from(member.weight);
        self.effective_weight -= member.effective_weight();
    }
}

//! A set whose items can be added several times, as when two slices or two instances have one address.

use std::collections::BTreeMap;

pub(super) struct Tally<T>(BTreeMap<T, usize>);

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> Tally<T> {
    pub(super) fn add(&mut self, item: T) {
        *self.0.entry(item).or_default() += 1;
    }

    /// Undoes one addition.
    pub(super) fn remove(&mut self, item: &T) {
        match self.0.get_mut(item) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.0.remove(item),
        }
    }

    pub(super) fn contains(&self, item: &T) -> bool {
        self.0.contains_key(item)
    }

    /// Returns the least item that is not less than `start`.
    pub(super) fn first_from(&self, start: &T) -> Option<&T> {
        self.0.range(start..).next().map(|(item, _)| item)
    }
}

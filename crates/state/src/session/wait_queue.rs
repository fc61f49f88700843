//! A lock's wait queue, derived from its keys.
//!
//! Each client that holds or waits for the lock `NAME` has one *waiter key* under `NAME/`. The keys are queued by
//! create revision, and a [`Rule`] says which of them hold the lock. An etcd client's key is `NAME/LEASE`. Conclave's
//! clients add a [`suffix`] with a number, the *place*, so that one lease can have several keys in a queue.
//!
//! `waiters` updates a [`WaitQueue`] from the changes to these keys, and asks it whose turn it is.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_storage::types::Revision;

/// The suffix of a shared waiter's key.
const SHARED: &str = "/shared";

/// Returns the part of a waiter key after `NAME/LEASE`: `/PLACE` in hexadecimal, plus `/shared` for a shared lock. etcd
/// clients use no suffix, and consider only the common prefix and the keys' age.
#[must_use]
pub fn suffix(place: u64, rule: Rule) -> String {
    format!("/{place:x}{}", if rule == Rule::Shared { SHARED } else { "" })
}

/// Returns the queue prefix of a key that has a [`suffix`].
#[must_use]
pub fn queue_prefix(key: &[u8]) -> Option<&[u8]> {
    let without_mode = key.strip_suffix(SHARED.as_bytes()).unwrap_or(key);
    // In `NAME/LEASE/PLACE` the name may contain slashes, so count them from the end.
    let mut slashes = without_mode.iter().enumerate().rev().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
    slashes.nth(1).map(|at| &key[..=at])
}

/// Returns whether a waiter key asks for a shared lock.
#[must_use]
pub fn is_shared(key: &[u8]) -> bool {
    key.ends_with(SHARED.as_bytes())
}

/// The condition under which a waiter acquires the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Fewer than this many keys are older. 1 is a mutex.
    Holders(usize),
    /// No exclusive key is older.
    Shared,
}

impl Rule {
    /// Selects just enough of the `older` keys to block a waiter, or returns `None` if they do not block it.
    #[must_use]
    pub fn blockers(self, older: &[(Bytes, Revision)]) -> Option<&[(Bytes, Revision)]> {
        match self {
            Self::Holders(permits) => older.get(..permits),
            Self::Shared => older.iter().find(|(key, _)| !is_shared(key)).map(std::slice::from_ref),
        }
    }
}

/// A wait queue, ordered by age.
#[derive(Debug, Default)]
pub(super) struct WaitQueue {
    /// Ordered by create revision. A transaction may create several keys.
    keys: BTreeSet<(Revision, Bytes)>,
    by_key: BTreeMap<Bytes, Revision>,
    /// Those of `keys` that do not ask for a shared lock.
    exclusive: BTreeSet<(Revision, Bytes)>,
}

impl WaitQueue {
    #[must_use]
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Records a put of a key with this create revision.
    pub(super) fn enter(&mut self, key: Bytes, created: Revision) {
        if self.by_key.get(&key) == Some(&created) {
            return;
        }
        self.leave(&key);
        if !is_shared(&key) {
            self.exclusive.insert((created, key.clone()));
        }
        self.keys.insert((created, key.clone()));
        self.by_key.insert(key, created);
    }

    /// Removes a key and returns its create revision, if it was queued.
    pub(super) fn leave(&mut self, key: &[u8]) -> Option<Revision> {
        let (key, created) = self.by_key.remove_entry(key)?;
        let entry = (created, key);
        self.keys.remove(&entry);
        self.exclusive.remove(&entry);
        debug_assert_eq!(self.keys.len(), self.by_key.len(), "each key has one place in the queue");
        Some(created)
    }

    #[must_use]
    pub(super) fn has(&self, key: &[u8], created: Revision) -> bool {
        self.by_key.get(key) == Some(&created)
    }

    /// Returns whether a queued key may acquire the lock. Linear in the number of permitted holders.
    #[must_use]
    pub(super) fn admits(&self, created: Revision, rule: Rule) -> bool {
        match rule {
            Rule::Holders(holders) => self.keys.range(..(created, Bytes::new())).take(holders).count() < holders,
            Rule::Shared => self.exclusive.first().is_none_or(|(first, _)| *first >= created),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(position: u64, rule: Rule) -> Bytes {
        Bytes::from(format!("jobs/1f{}", suffix(position, rule)))
    }

    #[test]
    fn waiter_key_format_is_stable() {
        assert_eq!(&key(0xabc, Rule::Holders(1))[..], b"jobs/1f/abc");
        assert_eq!(&key(1, Rule::Shared)[..], b"jobs/1f/1/shared");
        for rule in [Rule::Shared, Rule::Holders(1)] {
            assert_eq!(queue_prefix(&key(1, rule)), Some(&b"jobs/"[..]));
        }
        assert_eq!(
            (queue_prefix(b"a/b/1f/2"), queue_prefix(b"1f/2"), queue_prefix(b"")),
            (Some(&b"a/b/"[..]), None, None)
        );
    }

    #[test]
    fn waiters_are_admitted_oldest_first() {
        let mut queue = WaitQueue::default();
        let all: Vec<Bytes> = (0..5).map(|waiter_id| key(waiter_id, Rule::Holders(1))).collect();
        for (revision, key) in (10..).zip(&all) {
            queue.enter(key.clone(), Revision(revision));
        }
        let admitted =
            |queue: &WaitQueue, rule| (10..15).filter(|at| queue.admits(Revision(*at), rule)).collect::<Vec<_>>();
        assert_eq!(admitted(&queue, Rule::Holders(1)), [10]);
        assert_eq!(admitted(&queue, Rule::Holders(3)), [10, 11, 12]);
        queue.leave(&all[2]);
        assert_eq!(admitted(&queue, Rule::Holders(1)), [10], "cancelling in the middle does not affect the front");
        queue.leave(&all[0]);
        queue.leave(&all[0]);
        assert_eq!(admitted(&queue, Rule::Holders(1)), [10, 11], "10 was deleted and has no waiter");
        assert!(!queue.has(&all[0], Revision(10)) && queue.has(&all[1], Revision(11)) && queue.len() == 3);
        // An overwritten key keeps its position; a recreated key goes to the end.
        queue.enter(all[1].clone(), Revision(11));
        assert!(queue.admits(Revision(11), Rule::Holders(1)));
        queue.enter(all[1].clone(), Revision(20));
        assert!(queue.admits(Revision(13), Rule::Holders(1)) && !queue.admits(Revision(20), Rule::Holders(1)));
    }

    #[test]
    fn readers_wait_for_earlier_writers() {
        let mut queue = WaitQueue::default();
        let writer = key(3, Rule::Holders(1));
        queue.enter(key(1, Rule::Shared), Revision(1));
        queue.enter(key(2, Rule::Shared), Revision(2));
        queue.enter(writer.clone(), Revision(3));
        queue.enter(key(4, Rule::Shared), Revision(4));
        assert!(queue.admits(Revision(1), Rule::Shared) && queue.admits(Revision(2), Rule::Shared));
        assert!(!queue.admits(Revision(3), Rule::Holders(1)), "readers are there");
        assert!(!queue.admits(Revision(4), Rule::Shared), "a writer came first");
        queue.leave(&writer);
        assert!(queue.admits(Revision(4), Rule::Shared));
    }
}

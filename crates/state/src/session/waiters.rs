//! Tracks the waiters of one queue and decides their outcomes. Pure: callers pass in the queue's key changes in order.
//!
//! The queue consists of the lock's keys in the whole cluster, ordered by create revision. A *waiter* is a local call
//! that waits for its key's turn. Its [`Rule`] says when that is: once fewer than N keys are older, or for a shared
//! lock, once no exclusive key is older. Waiters of one queue may have different rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;
use conclave_storage::types::Revision;

use super::wait_queue::{Rule, WaitQueue};

/// How long a waiter waits for the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitMode {
    /// Until its turn. As in etcd, a waiter learns that its key is gone only when it would acquire the lock.
    Endless,
    /// Until its turn, or until its key is deleted.
    WhileKeyExists,
    /// Not at all: a try-lock.
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitOutcome {
    /// It is the waiter's turn. A [`WaitMode::Endless`] waiter gets this even if its key was deleted, so the caller
    /// must check that the key still exists.
    Granted,
    /// A try-lock is blocked by older keys.
    Blocked,
    /// The waiter's key is gone.
    KeyDeleted,
}

/// A waiter ID, used to cancel. Within a rule, older waiters sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaiterId {
    rule: Rule,
    created: Revision,
    /// Distinguishes waiters for the same key.
    number: u64,
}

impl WaiterId {
    /// The lowest possible ID with this rule and create revision, as the bound of a range.
    fn lowest(rule: Rule, created: Revision) -> Self {
        Self { rule, created, number: 0 }
    }

    /// The highest possible ID with this rule and create revision.
    fn highest(rule: Rule, created: Revision) -> Self {
        Self { rule, created, number: u64::MAX }
    }
}

struct Waiter<W> {
    key: Bytes,
    wait_mode: WaitMode,
    handle: W,
}

/// A copy of one queue, and the local waiters for its keys.
///
/// A waiter gets no outcome until this copy includes the revision that created the waiter's key. Before that, older
/// keys may be missing.
/// `W` is the caller's handle for a waiter. Methods return the handles of the waits that they end, each with its outcome.
pub struct Waiters<W> {
    queue: WaitQueue,
    /// The revision up to which `queue` includes all changes, or `None` until the queue is read.
    seen: Option<Revision>,
    /// Keys that their holders gave up ([`Waiters::release`]), with their create revisions. The store still has them
    /// until the delete commits, so this list keeps a late put or a new read from returning them to `queue`.
    released: BTreeMap<Bytes, Revision>,
    waiting: BTreeMap<WaiterId, Waiter<W>>,
    /// Try-locks that may still lack an outcome. Listed separately, so that finding them does not scan `waiting`.
    try_locks: BTreeSet<WaiterId>,
    next_waiter: u64,
}

impl<W> Default for Waiters<W> {
    fn default() -> Self {
        Self {
            queue: WaitQueue::default(),
            seen: None,
            released: BTreeMap::new(),
            waiting: BTreeMap::new(),
            try_locks: BTreeSet::new(),
            next_waiter: 0,
        }
    }
}

impl<W> Waiters<W> {
    /// Returns the number of keys in the queue.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.queue.len()
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the number of local waiters.
    #[must_use]
    pub fn waiters(&self) -> usize {
        self.waiting.len()
    }

    /// The keys older than `created` that were released, but whose deletion has not been seen in the log.
    #[must_use]
    pub fn released_before(&self, created: Revision) -> Vec<(Bytes, Revision)> {
        self.released.iter().filter(|(_, at)| **at < created).map(|(key, at)| (key.clone(), *at)).collect()
    }

    /// Replaces the queue with its keys and their create revisions as of `at`.
    pub fn read(&mut self, keys: impl IntoIterator<Item = (Bytes, Revision)>, at: Revision) -> Vec<(W, WaitOutcome)> {
        self.queue = WaitQueue::default();
        let released = std::mem::take(&mut self.released);
        for (key, created) in keys {
            if released.get(&key) == Some(&created) {
                self.released.insert(key, created);
            } else {
                self.queue.enter(key, created);
            }
        }
        self.seen = Some(at);

        let gone = self
            .waiting
            .iter()
            .filter(|(waiter_id, waiter)| self.must_report_deletion(**waiter_id, waiter))
            .map(|(waiter_id, _)| *waiter_id)
            .collect();
        let mut notifications = self.end_waits(gone, WaitOutcome::KeyDeleted);
        self.grant_and_end_try_locks(&mut notifications);
        notifications
    }

    /// Records a put of a queue key at revision `at`.
    pub fn put(&mut self, key: Bytes, created: Revision, at: Revision) -> Vec<(W, WaitOutcome)> {
        if self.released.get(&key) != Some(&created) {
            self.queue.enter(key, created);
        }
        self.seen = Some(at);
        let mut notifications = Vec::new();
        self.grant_and_end_try_locks(&mut notifications);
        notifications
    }

    /// Removes a key from the queue before its deletion has committed, so that the next waiter gets the lock sooner.
    /// The holder must have no pending writes. All writes of the next holder then still come after this holder's.
    pub fn release(&mut self, key: &Bytes, created: Revision) -> Vec<(W, WaitOutcome)> {
        let mut notifications = Vec::new();
        if self.queue.has(key, created) {
            self.queue.leave(key);
            self.released.insert(key.clone(), created);
            self.grant_and_end_try_locks(&mut notifications);
        }
        notifications
    }

    /// Records the deletion of a queue key at revision `at`.
    pub fn delete(&mut self, key: &[u8], at: Revision) -> Vec<(W, WaitOutcome)> {
        self.seen = Some(at);
        self.released.remove(key);
        let mut notifications = Vec::new();
        if let Some(created) = self.queue.leave(key) {
            // IDs sort by rule and then by revision, so the key's waiters form one range per rule.
            let gone = self.rules().into_iter().flat_map(|rule| {
                self.waiting
                    .range(WaiterId::lowest(rule, created)..=WaiterId::highest(rule, created))
                    .filter(|(waiter_id, waiter)| self.must_report_deletion(**waiter_id, waiter))
            });
            let gone = gone.map(|(waiter_id, _)| *waiter_id).collect();
            notifications = self.end_waits(gone, WaitOutcome::KeyDeleted);
        }
        self.grant_and_end_try_locks(&mut notifications);
        notifications
    }

    /// Adds a waiter. Returns its ID and any immediate outcomes.
    pub fn wait(
        &mut self,
        (key, created): (Bytes, Revision),
        rule: Rule,
        wait_mode: WaitMode,
        handle: W,
    ) -> (WaiterId, Vec<(W, WaitOutcome)>) {
        self.next_waiter += 1;
        let waiter_id = WaiterId { rule, created, number: self.next_waiter };
        let waiter = Waiter { key, wait_mode, handle };
        let is_gone = self.must_report_deletion(waiter_id, &waiter);
        self.waiting.insert(waiter_id, waiter);
        if wait_mode == WaitMode::None {
            self.try_locks.insert(waiter_id);
        }

        let mut notifications =
            if is_gone { self.end_waits(vec![waiter_id], WaitOutcome::KeyDeleted) } else { Vec::new() };
        self.grant_and_end_try_locks(&mut notifications);
        (waiter_id, notifications)
    }

    /// Removes a waiter, if it is still waiting.
    pub fn cancel(&mut self, waiter_id: WaiterId) {
        self.waiting.remove(&waiter_id);
        self.try_locks.remove(&waiter_id);
    }

    /// Removes and returns all waiters, for when the queue can no longer be watched.
    pub fn drain(&mut self) -> impl Iterator<Item = W> + use<W> {
        std::mem::take(&mut self.waiting).into_values().map(|waiter| waiter.handle)
    }

    /// Returns whether the waiter's key was deleted, and the waiter wants to know. A key that is newer than `seen` is
    /// missing only because its put has not arrived yet.
    fn must_report_deletion(&self, waiter_id: WaiterId, waiter: &Waiter<W>) -> bool {
        waiter.wait_mode != WaitMode::Endless
            && self.seen.is_some_and(|seen| seen >= waiter_id.created)
            && !self.queue.has(&waiter.key, waiter_id.created)
    }

    /// Ends the wait of those that are still waiting, and returns their handles.
    fn end_waits(&mut self, waiter_ids: Vec<WaiterId>, outcome: WaitOutcome) -> Vec<(W, WaitOutcome)> {
        waiter_ids
            .into_iter()
            .filter_map(|waiter_id| self.waiting.remove(&waiter_id))
            .map(|waiter| (waiter.handle, outcome))
            .collect()
    }

    /// Returns the distinct rules in use, usually one.
    fn rules(&self) -> Vec<Rule> {
        let mut rules: Vec<Rule> = Vec::new();
        let mut next = self.waiting.first_key_value();
        while let Some((WaiterId { rule, .. }, _)) = next {
            rules.push(*rule);
            // Skip the rule's other waiters.
            let last = WaiterId::highest(*rule, Revision(i64::MAX));
            next = self.waiting.range((Excluded(last), Unbounded)).next();
        }
        rules
    }

    /// Grants the lock to eligible waiters, and reports `Blocked` to the try-locks that older keys block.
    fn grant_and_end_try_locks(&mut self, notifications: &mut Vec<(W, WaitOutcome)>) {
        let Some(seen) = self.seen else { return };
        for rule in self.rules() {
            // Visit the rule's waiters, oldest first. Stop at one that is blocked or whose key has not been seen yet,
            // because the same holds for all younger ones.
            let mut from = WaiterId::lowest(rule, Revision(i64::MIN));
            while let Some((&waiter_id, _)) = self.waiting.range(from..).next()
                && waiter_id.rule == rule
                && waiter_id.created <= seen
                && self.queue.admits(waiter_id.created, rule)
            {
                notifications.extend(self.end_waits(vec![waiter_id], WaitOutcome::Granted));
                from = waiter_id;
            }
        }

        // `end_waits` skips the try-locks that were just granted.
        let blocked = self.try_locks.extract_if(.., |waiter_id| waiter_id.created <= seen).collect();
        notifications.extend(self.end_waits(blocked, WaitOutcome::Blocked));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MUTEX: Rule = Rule::Holders(1);

    fn waiter_key(number: i64) -> (Bytes, Revision) {
        (Bytes::from(format!("a/1/{number:x}")), Revision(number))
    }

    fn fill_queue(waiters: &mut Waiters<char>, keys: std::ops::Range<i64>) {
        let seen = Revision(keys.end);
        assert_eq!(waiters.read(keys.map(waiter_key), seen), []);
    }

    #[test]
    fn a_try_lock_behind_a_blocked_waiter_fails_at_once() {
        for rule in [MUTEX, Rule::Holders(2), Rule::Shared] {
            let mut waiters = Waiters::default();
            fill_queue(&mut waiters, 1..5);
            assert_eq!(waiters.wait(waiter_key(3), rule, WaitMode::WhileKeyExists, 'a').1, []);
            assert_eq!(waiters.wait(waiter_key(4), rule, WaitMode::None, 'b').1, [('b', WaitOutcome::Blocked)]);
            assert_eq!(waiters.wait(waiter_key(9), rule, WaitMode::None, 'c').1, [], "its key has not been seen");
            assert_eq!(waiters.put(waiter_key(9).0, Revision(9), Revision(9)), [('c', WaitOutcome::Blocked)]);
            assert_eq!(waiters.waiters(), 1);
        }
    }

    #[test]
    fn a_waiter_is_admitted_after_all_predecessors_leave() {
        let mut waiters = Waiters::default();
        fill_queue(&mut waiters, 1..4);
        assert_eq!(waiters.wait(waiter_key(3), MUTEX, WaitMode::WhileKeyExists, 'c').1, []);
        assert_eq!(waiters.wait(waiter_key(2), MUTEX, WaitMode::WhileKeyExists, 'b').1, []);
        assert_eq!(waiters.delete(&waiter_key(1).0, Revision(5)), [('b', WaitOutcome::Granted)]);
        assert_eq!(waiters.delete(&waiter_key(2).0, Revision(6)), [('c', WaitOutcome::Granted)]);
        assert!(waiters.is_idle());
    }

    #[test]
    fn a_released_key_blocks_no_waiter() {
        let mut waiters = Waiters::default();
        fill_queue(&mut waiters, 1..5);
        for (number, handle) in [(2, 'b'), (3, 'c'), (4, 'd')] {
            assert_eq!(waiters.wait(waiter_key(number), MUTEX, WaitMode::WhileKeyExists, handle).1, []);
        }
        assert_eq!(waiters.release(&waiter_key(1).0, Revision(9)), [], "the create revision differs");
        assert_eq!(waiters.release(&waiter_key(1).0, Revision(1)), [('b', WaitOutcome::Granted)]);
        assert_eq!(waiters.release(&waiter_key(1).0, Revision(1)), [], "it is already released");
        // The release survives a late put and a reread of the queue.
        assert_eq!(waiters.put(waiter_key(1).0, Revision(1), Revision(6)), []);
        assert_eq!(waiters.read((1..5).map(waiter_key), Revision(7)), []);
        assert_eq!(waiters.release(&waiter_key(2).0, Revision(2)), [('c', WaitOutcome::Granted)]);
        assert_eq!(waiters.delete(&waiter_key(1).0, Revision(8)), []);
        // A recreated key joins the queue again.
        assert_eq!(waiters.put(waiter_key(1).0, Revision(9), Revision(9)), []);
        assert_eq!(
            waiters.wait(waiter_key(1), MUTEX, WaitMode::None, 'a').1,
            [('a', WaitOutcome::KeyDeleted)],
            "the recreated key has another create revision"
        );
        assert_eq!(waiters.delete(&waiter_key(2).0, Revision(10)), []);
        assert_eq!(waiters.delete(&waiter_key(3).0, Revision(11)), [('d', WaitOutcome::Granted)]);
    }

    #[test]
    fn admission_waits_until_the_queue_reaches_the_waiters_revision() {
        let mut waiters = Waiters::default();
        assert_eq!(
            waiters.wait(waiter_key(9), MUTEX, WaitMode::WhileKeyExists, 'a').1,
            [],
            "the queue was not read yet"
        );
        assert_eq!(waiters.read([], Revision(5)), [], "there may be others in front of it that were not seen");
        assert_eq!(waiters.put(waiter_key(8).0, Revision(8), Revision(8)), []);
        assert_eq!(waiters.put(waiter_key(9).0, Revision(9), Revision(9)), []);
        assert_eq!(waiters.delete(&waiter_key(8).0, Revision(10)), [('a', WaitOutcome::Granted)]);
    }

    #[test]
    fn a_deleted_key_ends_its_wait_according_to_the_mode() {
        let mut waiters = Waiters::default();
        fill_queue(&mut waiters, 1..6);
        waiters.wait(waiter_key(2), MUTEX, WaitMode::WhileKeyExists, 'b');
        waiters.wait(waiter_key(3), MUTEX, WaitMode::Endless, 'c');
        assert_eq!(
            waiters.delete(&waiter_key(3).0, Revision(6)),
            [],
            "etcd's clients learn it when it would be their turn"
        );
        assert_eq!(waiters.delete(&waiter_key(2).0, Revision(7)), [('b', WaitOutcome::KeyDeleted)]);
        assert_eq!(
            waiters.wait(waiter_key(2), MUTEX, WaitMode::WhileKeyExists, 'b').1,
            [('b', WaitOutcome::KeyDeleted)]
        );
        assert_eq!(waiters.delete(&waiter_key(1).0, Revision(8)), [('c', WaitOutcome::Granted)]);
        // Rereading the queue detects missed deletes.
        waiters.wait(waiter_key(5), MUTEX, WaitMode::WhileKeyExists, 'd');
        waiters.wait(waiter_key(5), Rule::Shared, WaitMode::WhileKeyExists, 'e');
        assert_eq!(waiters.read([], Revision(20)), [('d', WaitOutcome::KeyDeleted), ('e', WaitOutcome::KeyDeleted)]);
    }

    #[test]
    fn a_non_blocking_acquire_returns_immediately() {
        let mut waiters = Waiters::default();
        fill_queue(&mut waiters, 1..4);
        assert_eq!(waiters.wait(waiter_key(2), MUTEX, WaitMode::None, 'b').1, [('b', WaitOutcome::Blocked)]);
        assert_eq!(waiters.wait(waiter_key(1), MUTEX, WaitMode::None, 'a').1, [('a', WaitOutcome::Granted)]);
        let (waiter_id, _) = waiters.wait(waiter_key(3), Rule::Holders(2), WaitMode::WhileKeyExists, 'c');
        waiters.cancel(waiter_id);
        assert_eq!(waiters.delete(&waiter_key(1).0, Revision(9)), [], "it gave up");
    }
}

//! Tracks the waiters of one queue and decides their outcomes. Pure: callers pass in the queue's key changes in order.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;
use conclave_storage::types::Revision;

use super::wait_queue::{Line, Rule};

/// The wait mode: the outcomes that end a wait, other than acquiring the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// None. As in etcd, a waiter learns that its key is gone only when it would acquire the lock.
    Endless,
    /// The waiter's key was deleted.
    WhileThere,
    /// The lock is not immediately available.
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Now,
    NotYet,
    /// The waiter's key is gone.
    Never,
}

/// A waiter ID, used to cancel. Within a rule, older waiters sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seat {
    rule: Rule,
    created: Revision,
    number: u64,
}

struct Waiter<W> {
    key: Bytes,
    patience: Patience,
    who: W,
}

/// A wait queue and its waiters on one runtime.
///
/// A waiter gets no outcome until the queue has reached its key's create revision, so that all earlier keys are known.
pub struct Turns<W> {
    line: Line,
    /// The last revision seen, or `None` until the queue is read.
    seen: Option<Revision>,
    /// Keys that were released but not yet deleted.
    released: BTreeMap<Bytes, Revision>,
    waiting: BTreeMap<Seat, Waiter<W>>,
    /// Try-locks that may still lack an outcome. Listed separately, so that finding them does not scan the queue.
    try_locks: BTreeSet<Seat>,
    seats: u64,
}

impl<W> Default for Turns<W> {
    fn default() -> Self {
        Self {
            line: Line::default(),
            seen: None,
            released: BTreeMap::new(),
            waiting: BTreeMap::new(),
            try_locks: BTreeSet::new(),
            seats: 0,
        }
    }
}

impl<W> Turns<W> {
    /// Returns the number of keys in the queue.
    #[must_use]
    pub fn places(&self) -> usize {
        self.line.len()
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the number of waiters on this runtime.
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
    pub fn read(&mut self, places: impl IntoIterator<Item = (Bytes, Revision)>, at: Revision) -> Vec<(W, Turn)> {
        self.line = Line::default();
        let released = std::mem::take(&mut self.released);
        for (key, created) in places {
            if released.get(&key) == Some(&created) {
                self.released.insert(key, created);
            } else {
                self.line.enter(key, created);
            }
        }
        self.seen = Some(at);
        let gone = self.waiting.iter().filter(|(seat, waiter)| self.is_gone(**seat, waiter)).map(|(seat, _)| *seat);
        let gone: Vec<_> = gone.collect();
        let mut told = self.tell(gone, Turn::Never);
        self.let_in(&mut told);
        told
    }

    /// Records a put of a queue key.
    pub fn put(&mut self, key: Bytes, created: Revision, at: Revision) -> Vec<(W, Turn)> {
        if self.released.get(&key) != Some(&created) {
            self.line.enter(key, created);
        }
        self.seen = Some(at);
        let mut told = Vec::new();
        self.let_in(&mut told);
        told
    }

    /// Releases a key whose holder has no pending writes. The next waiter need not wait for the delete to commit,
    /// because its writes follow all of the holder's.
    pub fn release(&mut self, key: &Bytes, created: Revision) -> Vec<(W, Turn)> {
        let mut told = Vec::new();
        if self.line.has(key, created) {
            self.line.leave(key);
            self.released.insert(key.clone(), created);
            self.let_in(&mut told);
        }
        told
    }

    pub fn delete(&mut self, key: &[u8], at: Revision) -> Vec<(W, Turn)> {
        self.seen = Some(at);
        self.released.remove(key);
        let mut told = Vec::new();
        if let Some(created) = self.line.leave(key) {
            let gone = self.rules().into_iter().flat_map(|rule| {
                let of = |number| Seat { rule, created, number };
                self.waiting.range(of(0)..=of(u64::MAX)).filter(|(seat, waiter)| self.is_gone(**seat, waiter))
            });
            let gone = gone.map(|(seat, _)| *seat).collect();
            told = self.tell(gone, Turn::Never);
        }
        self.let_in(&mut told);
        told
    }

    /// Adds a waiter. Returns its ID and any immediate outcomes.
    pub fn wait(
        &mut self,
        (key, created): (Bytes, Revision),
        rule: Rule,
        patience: Patience,
        who: W,
    ) -> (Seat, Vec<(W, Turn)>) {
        self.seats += 1;
        let seat = Seat { rule, created, number: self.seats };
        let waiter = Waiter { key, patience, who };
        let gone = self.is_gone(seat, &waiter);
        self.waiting.insert(seat, waiter);
        if patience == Patience::None {
            self.try_locks.insert(seat);
        }
        let mut told = if gone { self.tell(vec![seat], Turn::Never) } else { Vec::new() };
        self.let_in(&mut told);
        (seat, told)
    }

    /// Removes a waiter, if it is still waiting.
    pub fn give_up(&mut self, seat: Seat) {
        self.waiting.remove(&seat);
        self.try_locks.remove(&seat);
    }

    /// Removes and returns all waiters, for when the queue can no longer be watched.
    pub fn dissolve(&mut self) -> impl Iterator<Item = W> + use<W> {
        std::mem::take(&mut self.waiting).into_values().map(|waiter| waiter.who)
    }

    fn is_gone(&self, seat: Seat, waiter: &Waiter<W>) -> bool {
        waiter.patience != Patience::Endless
            && self.seen.is_some_and(|seen| seen >= seat.created)
            && !self.line.has(&waiter.key, seat.created)
    }

    fn tell(&mut self, seats: Vec<Seat>, turn: Turn) -> Vec<(W, Turn)> {
        seats.into_iter().filter_map(|seat| self.waiting.remove(&seat)).map(|waiter| (waiter.who, turn)).collect()
    }

    /// Returns the distinct rules in use, usually one.
    fn rules(&self) -> Vec<Rule> {
        let mut rules: Vec<Rule> = Vec::new();
        let mut next = self.waiting.first_key_value();
        while let Some((Seat { rule, .. }, _)) = next {
            rules.push(*rule);
            let last = Seat { rule: *rule, created: Revision(i64::MAX), number: u64::MAX };
            next = self.waiting.range((Excluded(last), Unbounded)).next();
        }
        rules
    }

    /// Grants the lock to eligible waiters, and reports `NotYet` to those that will not wait.
    fn let_in(&mut self, told: &mut Vec<(W, Turn)>) {
        let Some(seen) = self.seen else { return };
        for rule in self.rules() {
            let first = Seat { rule, created: Revision(i64::MIN), number: 0 };
            let mut from = first;
            while let Some((&seat, _)) = self.waiting.range(from..).next()
                && seat.rule == rule
                && seat.created <= seen
                && self.line.admits(seat.created, rule)
            {
                told.extend(self.tell(vec![seat], Turn::Now));
                from = seat;
            }
        }
        let blocked = self.try_locks.extract_if(.., |seat| seat.created <= seen).collect();
        told.extend(self.tell(blocked, Turn::NotYet));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Rule = Rule::Holders(1);

    fn place(number: i64) -> (Bytes, Revision) {
        (Bytes::from(format!("a/1/{number:x}")), Revision(number))
    }

    fn line(turns: &mut Turns<char>, places: std::ops::Range<i64>) {
        let seen = Revision(places.end);
        assert_eq!(turns.read(places.map(place), seen), []);
    }

    #[test]
    fn a_try_lock_behind_a_blocked_waiter_fails_at_once() {
        for rule in [ONE, Rule::Holders(2), Rule::Shared] {
            let mut turns = Turns::default();
            line(&mut turns, 1..5);
            assert_eq!(turns.wait(place(3), rule, Patience::WhileThere, 'a').1, []);
            assert_eq!(turns.wait(place(4), rule, Patience::None, 'b').1, [('b', Turn::NotYet)]);
            assert_eq!(turns.wait(place(9), rule, Patience::None, 'c').1, [], "its key has not been seen");
            assert_eq!(turns.put(place(9).0, Revision(9), Revision(9)), [('c', Turn::NotYet)]);
            assert_eq!(turns.waiters(), 1);
        }
    }

    #[test]
    fn a_waiter_is_admitted_after_all_predecessors_leave() {
        let mut turns = Turns::default();
        line(&mut turns, 1..4);
        assert_eq!(turns.wait(place(3), ONE, Patience::WhileThere, 'c').1, []);
        assert_eq!(turns.wait(place(2), ONE, Patience::WhileThere, 'b').1, []);
        assert_eq!(turns.delete(&place(1).0, Revision(5)), [('b', Turn::Now)]);
        assert_eq!(turns.delete(&place(2).0, Revision(6)), [('c', Turn::Now)]);
        assert!(turns.is_idle());
    }

    #[test]
    fn a_released_key_blocks_no_waiter() {
        let mut turns = Turns::default();
        line(&mut turns, 1..5);
        for (number, who) in [(2, 'b'), (3, 'c'), (4, 'd')] {
            assert_eq!(turns.wait(place(number), ONE, Patience::WhileThere, who).1, []);
        }
        assert_eq!(turns.release(&place(1).0, Revision(9)), [], "another one of that name");
        assert_eq!(turns.release(&place(1).0, Revision(1)), [('b', Turn::Now)]);
        assert_eq!(turns.release(&place(1).0, Revision(1)), [], "it was given back already");
        // The release survives a late put and a reread of the queue.
        assert_eq!(turns.put(place(1).0, Revision(1), Revision(6)), []);
        assert_eq!(turns.read((1..5).map(place), Revision(7)), []);
        assert_eq!(turns.release(&place(2).0, Revision(2)), [('c', Turn::Now)]);
        assert_eq!(turns.delete(&place(1).0, Revision(8)), []);
        // A recreated key joins the queue again.
        assert_eq!(turns.put(place(1).0, Revision(9), Revision(9)), []);
        assert_eq!(turns.wait(place(1), ONE, Patience::None, 'a').1, [('a', Turn::Never)], "that is another place");
        assert_eq!(turns.delete(&place(2).0, Revision(10)), []);
        assert_eq!(turns.delete(&place(3).0, Revision(11)), [('d', Turn::Now)]);
    }

    #[test]
    fn admission_waits_until_the_queue_reaches_the_waiters_revision() {
        let mut turns = Turns::default();
        assert_eq!(turns.wait(place(9), ONE, Patience::WhileThere, 'a').1, [], "the line was not read yet");
        assert_eq!(turns.read([], Revision(5)), [], "there may be others in front of it that were not seen");
        assert_eq!(turns.put(place(8).0, Revision(8), Revision(8)), []);
        assert_eq!(turns.put(place(9).0, Revision(9), Revision(9)), []);
        assert_eq!(turns.delete(&place(8).0, Revision(10)), [('a', Turn::Now)]);
    }

    #[test]
    fn a_deleted_key_ends_its_wait_according_to_the_mode() {
        let mut turns = Turns::default();
        line(&mut turns, 1..6);
        turns.wait(place(2), ONE, Patience::WhileThere, 'b');
        turns.wait(place(3), ONE, Patience::Endless, 'c');
        assert_eq!(turns.delete(&place(3).0, Revision(6)), [], "etcd's clients learn it when it would be their turn");
        assert_eq!(turns.delete(&place(2).0, Revision(7)), [('b', Turn::Never)]);
        assert_eq!(turns.wait(place(2), ONE, Patience::WhileThere, 'b').1, [('b', Turn::Never)]);
        assert_eq!(turns.delete(&place(1).0, Revision(8)), [('c', Turn::Now)]);
        // Rereading the queue detects missed deletes.
        turns.wait(place(5), ONE, Patience::WhileThere, 'd');
        turns.wait(place(5), Rule::Shared, Patience::WhileThere, 'e');
        assert_eq!(turns.read([], Revision(20)), [('d', Turn::Never), ('e', Turn::Never)]);
    }

    #[test]
    fn a_non_blocking_acquire_returns_immediately() {
        let mut turns = Turns::default();
        line(&mut turns, 1..4);
        assert_eq!(turns.wait(place(2), ONE, Patience::None, 'b').1, [('b', Turn::NotYet)]);
        assert_eq!(turns.wait(place(1), ONE, Patience::None, 'a').1, [('a', Turn::Now)]);
        let (seat, _) = turns.wait(place(3), Rule::Holders(2), Patience::WhileThere, 'c');
        turns.give_up(seat);
        assert_eq!(turns.delete(&place(1).0, Revision(9)), [], "it gave up");
    }
}

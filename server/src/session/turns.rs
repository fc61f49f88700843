//! Those who wait in one line, and what each is to be told. Pure: the changes of the line's keys come in, in order.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use super::line::{Line, Rule};
use crate::types::Revision;

/// What somebody who waits wants to be told beside that it is its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Nothing, as with etcd: whose place is gone learns that when it would be its turn.
    Endless,
    /// That its place is gone.
    WhileThere,
    /// That it is not its turn yet.
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Now,
    NotYet,
    /// The place is gone.
    Never,
}

/// Where somebody waits, for who gives up. Ordered so that of those with the same rule an older one is let in first.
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

/// A line, and those who wait in it by way of one runtime.
///
/// Nobody is told anything before the line has come as far as the revision that made its place: those who came shortly before it are in
/// it then.
pub struct Turns<W> {
    line: Line,
    /// None: the line was not read yet.
    seen: Option<Revision>,
    /// Places that were given back, though their keys are still there.
    released: BTreeMap<Bytes, Revision>,
    waiting: BTreeMap<Seat, Waiter<W>>,
    seats: u64,
}

impl<W> Default for Turns<W> {
    fn default() -> Self {
        Self { line: Line::default(), seen: None, released: BTreeMap::new(), waiting: BTreeMap::new(), seats: 0 }
    }
}

impl<W> Turns<W> {
    /// Keys of the line.
    #[must_use]
    pub fn places(&self) -> usize {
        self.line.len()
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// How many wait by way of this runtime.
    #[must_use]
    pub fn waiters(&self) -> usize {
        self.waiting.len()
    }

    /// The keys older than `created` that were released, but whose deletion has not been seen in the log.
    #[must_use]
    pub fn released_before(&self, created: Revision) -> Vec<(Bytes, Revision)> {
        self.released.iter().filter(|(_, at)| **at < created).map(|(key, at)| (key.clone(), *at)).collect()
    }

    /// The whole line, as of a revision, with the revisions that made its keys.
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

    /// A key of the line was put.
    pub fn put(&mut self, key: Bytes, created: Revision, at: Revision) -> Vec<(W, Turn)> {
        if self.released.get(&key) != Some(&created) {
            self.line.enter(key, created);
        }
        self.seen = Some(at);
        let mut told = Vec::new();
        self.let_in(&mut told);
        told
    }

    /// A place is given back by a holder who waits for nothing that it wrote: the next one need not wait until the log says so, for
    /// whatever it does comes behind all that the holder did.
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

    /// Somebody waits for the turn of a place. There may be something to tell at once.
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
        let mut told = if gone { self.tell(vec![seat], Turn::Never) } else { Vec::new() };
        self.let_in(&mut told);
        (seat, told)
    }

    /// Who was told, or gives up, waits no more.
    pub fn give_up(&mut self, seat: Seat) {
        self.waiting.remove(&seat);
    }

    /// All who wait, when the line cannot be followed.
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

    /// The rules that somebody waits by: as a rule one.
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

    /// Whoever is let in now; and who does not want to wait learns that it is not.
    fn let_in(&mut self, told: &mut Vec<(W, Turn)>) {
        let Some(seen) = self.seen else { return };
        for rule in self.rules() {
            let first = Seat { rule, created: Revision(i64::MIN), number: 0 };
            let mut from = first;
            while let Some((&seat, waiter)) = self.waiting.range(from..).next()
                && seat.rule == rule
                && seat.created <= seen
            {
                let turn = if self.line.admits(seat.created, rule) {
                    Turn::Now
                } else if waiter.patience == Patience::None {
                    Turn::NotYet
                } else {
                    break;
                };
                told.extend(self.tell(vec![seat], turn));
                from = seat;
            }
        }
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
    fn one_is_let_in_when_all_before_are_gone() {
        let mut turns = Turns::default();
        line(&mut turns, 1..4);
        assert_eq!(turns.wait(place(3), ONE, Patience::WhileThere, 'c').1, []);
        assert_eq!(turns.wait(place(2), ONE, Patience::WhileThere, 'b').1, []);
        assert_eq!(turns.delete(&place(1).0, Revision(5)), [('b', Turn::Now)]);
        assert_eq!(turns.delete(&place(2).0, Revision(6)), [('c', Turn::Now)]);
        assert!(turns.is_idle());
    }

    #[test]
    fn what_is_given_back_is_nobodys() {
        let mut turns = Turns::default();
        line(&mut turns, 1..5);
        for (number, who) in [(2, 'b'), (3, 'c'), (4, 'd')] {
            assert_eq!(turns.wait(place(number), ONE, Patience::WhileThere, who).1, []);
        }
        assert_eq!(turns.release(&place(1).0, Revision(9)), [], "another one of that name");
        assert_eq!(turns.release(&place(1).0, Revision(1)), [('b', Turn::Now)]);
        assert_eq!(turns.release(&place(1).0, Revision(1)), [], "it was given back already");
        // The log may say first that it is there, and the line may be read anew.
        assert_eq!(turns.put(place(1).0, Revision(1), Revision(6)), []);
        assert_eq!(turns.read((1..5).map(place), Revision(7)), []);
        assert_eq!(turns.release(&place(2).0, Revision(2)), [('c', Turn::Now)]);
        assert_eq!(turns.delete(&place(1).0, Revision(8)), []);
        // Whoever takes the name again stands in the line.
        assert_eq!(turns.put(place(1).0, Revision(9), Revision(9)), []);
        assert_eq!(turns.wait(place(1), ONE, Patience::None, 'a').1, [('a', Turn::Never)], "that is another place");
        assert_eq!(turns.delete(&place(2).0, Revision(10)), []);
        assert_eq!(turns.delete(&place(3).0, Revision(11)), [('d', Turn::Now)]);
    }

    #[test]
    fn nobody_is_let_in_before_the_line_has_come_so_far() {
        let mut turns = Turns::default();
        assert_eq!(turns.wait(place(9), ONE, Patience::WhileThere, 'a').1, [], "the line was not read yet");
        assert_eq!(turns.read([], Revision(5)), [], "there may be others in front of it that were not seen");
        assert_eq!(turns.put(place(8).0, Revision(8), Revision(8)), []);
        assert_eq!(turns.put(place(9).0, Revision(9), Revision(9)), []);
        assert_eq!(turns.delete(&place(8).0, Revision(10)), [('a', Turn::Now)]);
    }

    #[test]
    fn a_place_that_is_gone() {
        let mut turns = Turns::default();
        line(&mut turns, 1..6);
        turns.wait(place(2), ONE, Patience::WhileThere, 'b');
        turns.wait(place(3), ONE, Patience::Endless, 'c');
        assert_eq!(turns.delete(&place(3).0, Revision(6)), [], "etcd's clients learn it when it would be their turn");
        assert_eq!(turns.delete(&place(2).0, Revision(7)), [('b', Turn::Never)]);
        assert_eq!(turns.wait(place(2), ONE, Patience::WhileThere, 'b').1, [('b', Turn::Never)]);
        assert_eq!(turns.delete(&place(1).0, Revision(8)), [('c', Turn::Now)]);
        // What was missed is found when the line is read again.
        turns.wait(place(5), ONE, Patience::WhileThere, 'd');
        turns.wait(place(5), Rule::Shared, Patience::WhileThere, 'e');
        assert_eq!(turns.read([], Revision(20)), [('d', Turn::Never), ('e', Turn::Never)]);
    }

    #[test]
    fn who_does_not_want_to_wait_is_told_so() {
        let mut turns = Turns::default();
        line(&mut turns, 1..4);
        assert_eq!(turns.wait(place(2), ONE, Patience::None, 'b').1, [('b', Turn::NotYet)]);
        assert_eq!(turns.wait(place(1), ONE, Patience::None, 'a').1, [('a', Turn::Now)]);
        let (seat, _) = turns.wait(place(3), Rule::Holders(2), Patience::WhileThere, 'c');
        turns.give_up(seat);
        assert_eq!(turns.delete(&place(1).0, Revision(9)), [], "it gave up");
    }
}

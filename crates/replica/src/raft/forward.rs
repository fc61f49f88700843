//! Ensures that a forwarded proposal is appended at most once, despite duplication, delay, reordering and leader
//! changes.
//!
//! # Safety argument
//!
//! A member sends a proposal in one message, addressed to the leader of one term, and resends it if that leader rejects
//! it. Only the leader of that term may append the message, so leaders of different terms cannot both accept a copy.
//!
//! A term has one leader, within one boot: a restarted member is a follower and can lead only a later term. The record
//! of received messages therefore need not be durable or replicated. It outlives the leadership only so that late
//! messages can be rejected.
//!
//! The leader marks a message's number before accepting or rejecting it, so no later copy is accepted, and a rejected
//! proposal can be resent under a new number. Rejections can be duplicated too, so their receiver also marks the
//! number.
//!
//! Deduplicating at apply, with replicated request IDs, would give the same result but cost an extra write per put.
//!
//! # Sequence numbers
//!
//! Numbers increase within one boot of the proposer. Boots are counted on disk, by openings of the Raft log. Messages
//! from an earlier boot than the latest seen are dropped, so one [`ReplayWindow`] per member suffices.
//!
//! [`ReplayWindow`] covers the last [`WINDOW`] numbers. An older message is dropped like a duplicate, and its client times out
//! with an unknown outcome.

use std::collections::BTreeMap;

use conclave_storage::types::{MemberId, Term};

use super::message::Forward;

/// Maximum reordering tolerated among one member's messages. A single connection preserves order, but reconnects may
/// not.
const WINDOW: u64 = 1_024;
const WORDS: usize = (WINDOW / 64) as usize;

/// A sliding window of received numbers, as in IPsec's replay protection (RFC 6479).
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplayWindow {
    /// The highest number received, or 0 if none. Numbers start at 1.
    newest: u64,
    /// For each number with `newest - WINDOW < number <= newest`, bit `number % WINDOW` tells whether it was received.
    bits: [u64; WORDS],
}

impl ReplayWindow {
    /// Marks a number as received. Returns `false` if it is a duplicate or older than the window.
    pub(crate) fn mark(&mut self, number: u64) -> bool {
        if number == 0 {
            return false;
        }
        if number > self.newest {
            // The window advances. The bits of the skipped numbers still describe numbers that now leave it.
            let step = number - self.newest;
            if step >= WINDOW {
                self.bits = [0; WORDS];
            } else {
                (self.newest + 1..number).for_each(|skipped| self.clear(skipped));
            }
            self.newest = number;
        } else if self.newest - number >= WINDOW || self.is_set(number) {
            return false;
        }
        let (word, bit) = bit_position(number);
        self.bits[word] |= bit;
        true
    }

    fn is_set(&self, number: u64) -> bool {
        let (word, bit) = bit_position(number);
        self.bits[word] & bit != 0
    }

    fn clear(&mut self, number: u64) {
        let (word, bit) = bit_position(number);
        self.bits[word] &= !bit;
    }
}

fn bit_position(number: u64) -> (usize, u64) {
    let within = number % WINDOW;
    ((within / 64) as usize, 1 << (within % 64))
}

/// The action to take on a message of forwarded proposals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardAction {
    /// Append or reject it now. No later copy will be accepted.
    Take,
    /// Reject it: the addressed leadership has ended, and nothing was appended.
    Reject,
    /// Drop it silently, since another copy may have been appended. It is a duplicate, or for a term of which this
    /// member has no record.
    Drop,
}

/// The messages received during one term as leader.
#[derive(Debug, Default)]
pub(crate) struct Intake {
    /// The last term in which this member led.
    term: Term,
    /// For each proposing member, its latest boot and the numbers received from it.
    seen: BTreeMap<MemberId, (u64, ReplayWindow)>,
}

impl Intake {
    /// Records that this member leads `term`, discarding the records of earlier terms.
    pub(crate) fn lead(&mut self, term: Term) {
        if term > self.term {
            self.term = term;
            self.seen.clear();
        }
    }

    /// Decides the action for a message to the leader of `term`. `is_leader` is whether this member still leads that term.
    pub(crate) fn decide(&mut self, from: MemberId, term: Term, forward: Forward, is_leader: bool) -> ForwardAction {
        if term != self.term || term == Term(0) {
            return ForwardAction::Drop;
        }
        let (boot, seen) = self.seen.entry(from).or_default();
        if forward.boot < *boot {
            return ForwardAction::Drop;
        }
        if forward.boot > *boot {
            *boot = forward.boot;
            *seen = ReplayWindow::default();
        }

        let is_first_copy = seen.mark(forward.number);
        if !is_first_copy {
            return ForwardAction::Drop;
        }
        if is_leader { ForwardAction::Take } else { ForwardAction::Reject }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn each_sequence_number_is_accepted_once() {
        for seed in 0..50 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let (mut seen, mut model, mut top, mut fresh) = (ReplayWindow::default(), BTreeSet::new(), 0_u64, 0);
            for _ in 0..5_000 {
                let back = if rng.random_bool(0.1) { 3 * WINDOW } else { 40 };
                let number = (top + rng.random_range(0..30)).saturating_sub(rng.random_range(0..back));
                let number = if rng.random_bool(0.002) { top + rng.random_range(0..3 * WINDOW) } else { number };
                let expected = number > 0 && top.saturating_sub(number) < WINDOW && model.insert(number);
                top = top.max(number);
                fresh += usize::from(expected);
                assert_eq!(seen.mark(number), expected, "seed {seed}: {number} with {top} the newest");
            }
            assert!(fresh > 500, "seed {seed} tried little");
        }
    }

    #[test]
    fn deduplication_holds_at_the_window_boundaries() {
        let mut seen = ReplayWindow::default();
        assert!(!seen.mark(0));
        assert!(seen.mark(1) && !seen.mark(1));
        assert!(seen.mark(WINDOW) && seen.mark(2));
        assert!(seen.mark(WINDOW + 1) && !seen.mark(1), "1 is too old now, and its bit is another number's");
        assert!(seen.mark(u64::MAX) && !seen.mark(u64::MAX) && !seen.mark(WINDOW + 2));
        assert!(seen.mark(u64::MAX - WINDOW + 1) && !seen.mark(u64::MAX - WINDOW));
    }

    #[test]
    fn only_the_terms_leader_accepts_a_proposal_and_only_once() {
        let (from, mut intake) = (MemberId(2), Intake::default());
        let forward = |boot, number| Forward { boot, number };
        assert_eq!(intake.decide(from, Term(0), forward(1, 1), true), ForwardAction::Drop);
        assert_eq!(intake.decide(from, Term(5), forward(1, 1), false), ForwardAction::Drop, "it never led in 5");
        intake.lead(Term(5));
        assert_eq!(intake.decide(from, Term(5), forward(1, 1), true), ForwardAction::Take);
        assert_eq!(intake.decide(from, Term(5), forward(1, 1), true), ForwardAction::Drop);
        assert_eq!(intake.decide(MemberId(3), Term(5), forward(1, 1), true), ForwardAction::Take);
        assert_eq!(intake.decide(from, Term(4), forward(1, 2), true), ForwardAction::Drop, "for a leader before");
        assert_eq!(intake.decide(from, Term(6), forward(1, 2), true), ForwardAction::Drop, "for a leader after");
        // After losing leadership, it still remembers the accepted messages.
        assert_eq!(intake.decide(from, Term(5), forward(1, 1), false), ForwardAction::Drop);
        assert_eq!(intake.decide(from, Term(5), forward(1, 2), false), ForwardAction::Reject);
        assert_eq!(intake.decide(from, Term(5), forward(1, 2), false), ForwardAction::Drop);
        // The proposer restarted, so messages from its earlier boot are dropped.
        assert_eq!(intake.decide(from, Term(5), forward(2, 1), true), ForwardAction::Take);
        assert_eq!(intake.decide(from, Term(5), forward(1, 3), true), ForwardAction::Drop);
        intake.lead(Term(7));
        assert_eq!(intake.decide(from, Term(5), forward(2, 2), false), ForwardAction::Drop);
        assert_eq!(intake.decide(from, Term(7), forward(2, 2), true), ForwardAction::Take);
    }
}

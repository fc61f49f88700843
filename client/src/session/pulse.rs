//! What a session's holder may believe, by its own clock. Pure: the time is handed in, in ms.

use std::collections::VecDeque;

/// Beats that may be without an answer; older ones are forgotten, and nothing is lost by it.
const MAX_UNANSWERED: usize = 64;

/// Whether others may have what hangs on a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// They cannot.
    Alive,
    /// They may soon, or already: the cluster has not been heard of for a while. It may become alive again.
    InJeopardy,
    /// It is over.
    Lost,
}

/// The beats of a session and what was promised in answer to them.
///
/// A promise counts from when its beat was *sent*: the server made it later than that, and keeps it for longer. [`Session`](crate::Session)
/// has one; it is public for those who speak the protocol by other means. All times are ms of the same clock.
#[derive(Debug, Default)]
pub struct Heartbeat {
    number: u64,
    sent: VecDeque<(u64, u64)>,
    /// Nobody else has what hangs on the session before.
    safe_until_ms: u64,
    /// When the last beat was sent that was answered.
    heard_ms: u64,
    lost: bool,
}

impl Heartbeat {
    /// A beat is sent now; its number.
    pub fn beat(&mut self, now_ms: u64) -> u64 {
        self.number += 1;
        self.note(self.number, now_ms);
        self.number
    }

    /// A stream is opened now: its answer counts as that of beat 0.
    pub fn open(&mut self, now_ms: u64) {
        self.sent.clear();
        self.note(0, now_ms);
    }

    fn note(&mut self, number: u64, now_ms: u64) {
        if self.sent.len() == MAX_UNANSWERED {
            self.sent.pop_front();
        }
        self.sent.push_back((number, now_ms));
    }

    /// An answer with its promise. One that nobody waits for says nothing.
    pub fn answered(&mut self, number: u64, safe_ms: u64) {
        while let Some((sent, at_ms)) = self.sent.pop_front() {
            if sent == number {
                self.safe_until_ms = self.safe_until_ms.max(at_ms + safe_ms);
                self.heard_ms = self.heard_ms.max(at_ms);
                return;
            }
            if sent > number {
                return self.sent.push_front((sent, at_ms));
            }
        }
    }

    /// The session is over, and stays so.
    pub fn end(&mut self) {
        self.lost = true;
    }

    #[must_use]
    pub fn state(&self, now_ms: u64) -> State {
        if self.lost {
            State::Lost
        } else if now_ms < self.safe_until_ms {
            State::Alive
        } else {
            State::InJeopardy
        }
    }

    /// When the last promise is over.
    #[must_use]
    pub fn safe_until_ms(&self) -> u64 {
        self.safe_until_ms
    }

    /// Since when the cluster has not been heard of.
    #[must_use]
    pub fn silent_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.heard_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promise_counts_from_when_its_beat_was_sent() {
        let mut pulse = Heartbeat::default();
        assert_eq!(pulse.state(0), State::InJeopardy, "nothing was promised yet");
        pulse.open(1_000);
        pulse.answered(0, 600);
        assert_eq!((pulse.state(1_599), pulse.state(1_600)), (State::Alive, State::InJeopardy));
        let (first, second) = (pulse.beat(1_200), pulse.beat(1_400));
        pulse.answered(second, 600);
        assert_eq!(pulse.safe_until_ms(), 2_000);
        pulse.answered(first, 9_000);
        assert_eq!(pulse.safe_until_ms(), 2_000, "it was overtaken, and is forgotten");
        pulse.answered(99, 9_000);
        assert_eq!((pulse.safe_until_ms(), pulse.silent_ms(1_900)), (2_000, 500));
        // The answer comes late: what it promised is over already.
        let late = pulse.beat(2_100);
        pulse.answered(late, 100);
        assert_eq!(pulse.state(2_300), State::InJeopardy);
        let last = pulse.beat(2_400);
        pulse.answered(last, 600);
        assert_eq!(pulse.state(2_500), State::Alive, "it was only the link");
        pulse.end();
        assert_eq!(pulse.state(2_500), State::Lost);
    }

    #[test]
    fn beats_without_an_answer_are_bounded() {
        let mut pulse = Heartbeat::default();
        for at in 0..1_000 {
            pulse.beat(at);
        }
        assert_eq!(pulse.sent.len(), MAX_UNANSWERED);
        pulse.answered(1, 600);
        assert_eq!(pulse.safe_until_ms(), 0, "the first is forgotten");
        pulse.answered(1_000, 600);
        assert_eq!(pulse.safe_until_ms(), 1_599);
    }
}

//! Tracks how long a session is safe by the holder's clock. Callers pass the time in milliseconds.

use std::collections::VecDeque;

/// Maximum unacknowledged heartbeats tracked. Dropping older ones is safe.
const MAX_UNACKNOWLEDGED: usize = 64;

/// Whether a session's locks and keys are safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// No other client can hold its locks.
    Alive,
    /// Unprotected: the cluster has not responded recently, so the locks may be lost. The session may recover.
    InJeopardy,
    /// The session has ended.
    Lost,
}

/// Tracks a session's heartbeats and the safe periods granted in response.
///
/// A period counts from when its heartbeat was *sent*, so it ends before the server's does. [`Session`](crate::Session)
/// uses this type; it is public for other implementations of the protocol. All times are milliseconds on one clock.
#[derive(Debug, Default)]
pub struct Heartbeat {
    /// The number of the last heartbeat that was sent.
    number: u64,
    /// The number and send time of each unacknowledged heartbeat.
    sent: VecDeque<(u64, u64)>,
    /// The session cannot expire before this time.
    safe_until_ms: u64,
    /// Send time of the last acknowledged heartbeat.
    last_contact_ms: u64,
    lost: bool,
}

impl Heartbeat {
    /// Records a sent heartbeat and returns its number.
    pub fn beat(&mut self, now_ms: u64) -> u64 {
        self.number += 1;
        self.record(self.number, now_ms);
        self.number
    }

    /// Records a new stream, whose first response acknowledges heartbeat 0.
    pub fn open(&mut self, now_ms: u64) {
        self.sent.clear();
        self.record(0, now_ms);
    }

    fn record(&mut self, number: u64, now_ms: u64) {
        if self.sent.len() == MAX_UNACKNOWLEDGED {
            self.sent.pop_front();
        }
        self.sent.push_back((number, now_ms));
    }

    /// Records a response that grants `safe_ms`. Responses to unknown heartbeats grant nothing.
    pub fn acknowledge(&mut self, number: u64, safe_ms: u64) {
        // Older heartbeats are discarded on the way, because this response supersedes theirs.
        while let Some((sent_number, sent_ms)) = self.sent.pop_front() {
            if sent_number == number {
                self.extend(sent_ms, safe_ms);
                return;
            }
            if sent_number > number {
                // The acknowledged heartbeat is no longer tracked, and this newer one still awaits its response.
                self.sent.push_front((sent_number, sent_ms));
                return;
            }
        }
    }

    /// Records that a heartbeat sent at `sent_ms`, by this session or another, was granted `safe_ms`.
    pub(super) fn extend(&mut self, sent_ms: u64, safe_ms: u64) {
        self.safe_until_ms = self.safe_until_ms.max(sent_ms + safe_ms);
        self.last_contact_ms = self.last_contact_ms.max(sent_ms);
    }

    /// Marks the session as permanently lost.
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

    /// Returns when the safe period ends.
    #[must_use]
    pub fn safe_until_ms(&self) -> u64 {
        self.safe_until_ms
    }

    /// Returns the time since the last acknowledged heartbeat was sent.
    #[must_use]
    pub fn silent_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_contact_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_safe_period_starts_when_the_heartbeat_was_sent() {
        let mut heartbeat = Heartbeat::default();
        assert_eq!(heartbeat.state(0), State::InJeopardy, "nothing was promised yet");
        heartbeat.open(1_000);
        heartbeat.acknowledge(0, 600);
        assert_eq!((heartbeat.state(1_599), heartbeat.state(1_600)), (State::Alive, State::InJeopardy));
        let (first, second) = (heartbeat.beat(1_200), heartbeat.beat(1_400));
        heartbeat.acknowledge(second, 600);
        assert_eq!(heartbeat.safe_until_ms(), 2_000);
        heartbeat.acknowledge(first, 9_000);
        assert_eq!(heartbeat.safe_until_ms(), 2_000, "it was overtaken, and is forgotten");
        heartbeat.acknowledge(99, 9_000);
        assert_eq!((heartbeat.safe_until_ms(), heartbeat.silent_ms(1_900)), (2_000, 500));
        // A late response, whose safe period has already ended.
        let late = heartbeat.beat(2_100);
        heartbeat.acknowledge(late, 100);
        assert_eq!(heartbeat.state(2_300), State::InJeopardy);
        let last = heartbeat.beat(2_400);
        heartbeat.acknowledge(last, 600);
        assert_eq!(heartbeat.state(2_500), State::Alive, "it was only the link");
        heartbeat.end();
        assert_eq!(heartbeat.state(2_500), State::Lost);
    }

    #[test]
    fn unacknowledged_heartbeats_are_bounded() {
        let mut heartbeat = Heartbeat::default();
        for at in 0..1_000 {
            heartbeat.beat(at);
        }
        assert_eq!(heartbeat.sent.len(), MAX_UNACKNOWLEDGED);
        heartbeat.acknowledge(1, 600);
        assert_eq!(heartbeat.safe_until_ms(), 0, "the first is forgotten");
        heartbeat.acknowledge(1_000, 600);
        assert_eq!(heartbeat.safe_until_ms(), 1_599);
    }
}

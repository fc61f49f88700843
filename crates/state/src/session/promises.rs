//! Remembers how long a client may rely on the answers of one stream. Pure: callers pass `now_ms`.
//!
//! Each answer to a heartbeat is a *promise* that the session lasts for up to one grace period. Most clients continue
//! after their last promise has run out, if their session is still there. A client that gives up instead can ask that
//! its session *ends with its promise*. The member then reports a broken stream with only the rest of that promise. It
//! also ends a silent stream when the promise runs out, so that the locks pass on before the TTL.

use super::Terms;

/// The promises of one stream.
#[derive(Clone, Copy, Debug)]
pub struct Promises {
    terms: Terms,
    ends_with_promise: bool,
    /// No promise of this stream, or of the session's earlier streams, lasts beyond this time.
    end_ms: u64,
    /// The stream waits for locks and holds none. It delays nobody, so it keeps its places for the whole TTL.
    is_standby: bool,
    /// The stream has reported a lost lock since its last heartbeat. A promise on another stream could overtake that.
    has_reported_loss: bool,
}

impl Promises {
    /// Starts with a whole grace period, which covers the stream's first answer and the last one of the previous stream.
    #[must_use]
    pub fn new(terms: Terms, ends_with_promise: bool, now_ms: u64) -> Self {
        let mut promises = Self { terms, ends_with_promise, end_ms: 0, is_standby: false, has_reported_loss: false };
        promises.extend(now_ms);
        promises
    }

    /// Records the promise for a heartbeat of this stream.
    pub fn record_heartbeat(&mut self, now_ms: u64) {
        self.has_reported_loss = false;
        self.extend(now_ms);
    }

    /// Records the promise for a heartbeat of another stream that names this one. Returns false if none may be given.
    #[must_use]
    pub fn record_shared_heartbeat(&mut self, now_ms: u64) -> bool {
        if self.has_reported_loss {
            return false;
        }
        self.extend(now_ms);
        true
    }

    /// Makes the next promise follow the report of a lost lock on this stream.
    pub fn record_lost_lock(&mut self) {
        self.has_reported_loss = true;
    }

    /// Records whether the stream only waits. A standby that is silent when it gets a lock has a grace period to return.
    pub fn set_standby(&mut self, is_standby: bool, now_ms: u64) {
        if self.is_standby && !is_standby {
            self.extend(now_ms);
        }
        self.is_standby = is_standby;
    }

    /// Returns when the member must end the stream unless a heartbeat arrives, or `None` if it may stay silent.
    ///
    /// The member never shortens the lease of a stream that continues, because the report could overtake a renewal.
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        (self.ends_with_promise && !self.is_standby).then_some(self.end_ms)
    }

    /// Returns the time to which the leader shortens the lease if the stream ends now.
    #[must_use]
    pub fn remaining_after_break_ms(&self, now_ms: u64) -> u64 {
        let promised_ms = self.deadline_ms().map_or(self.terms.grace_ms(), |end_ms| end_ms.saturating_sub(now_ms));
        promised_ms + self.terms.margin_ms()
    }

    fn extend(&mut self, now_ms: u64) {
        // `now_ms` is rounded down.
        self.end_ms = now_ms + 1 + self.terms.grace_ms();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The drift of one grace period, rounded up, and the lock delay.
    const MARGIN_MS: u64 = 706;

    fn opened(ends_with_promise: bool) -> Promises {
        Promises::new(Terms::new(10_000, 5_000, 700).expect("in range"), ends_with_promise, 999)
    }

    #[test]
    fn an_ordinary_session_gets_a_whole_grace_period_after_any_silence() {
        let promises = opened(false);
        assert_eq!((promises.deadline_ms(), promises.remaining_after_break_ms(9_000)), (None, 5_000 + MARGIN_MS));
    }

    #[test]
    fn own_and_shared_heartbeats_postpone_the_end() {
        let mut promises = opened(true);
        assert_eq!(promises.deadline_ms(), Some(6_000));
        promises.record_heartbeat(1_999);
        assert_eq!(promises.remaining_after_break_ms(3_000), 4_000 + MARGIN_MS);
        assert!(promises.record_shared_heartbeat(2_999));
        assert_eq!((promises.deadline_ms(), promises.remaining_after_break_ms(9_000)), (Some(8_000), MARGIN_MS));

        promises.record_lost_lock();
        assert!(!promises.record_shared_heartbeat(3_999));
        assert_eq!(promises.deadline_ms(), Some(8_000));
    }

    #[test]
    fn a_standby_may_stay_silent_until_a_grace_period_after_its_grant() {
        let mut promises = opened(true);
        promises.set_standby(true, 1_000);
        assert_eq!((promises.deadline_ms(), promises.remaining_after_break_ms(7_000)), (None, 5_000 + MARGIN_MS));
        promises.set_standby(false, 7_999);
        promises.set_standby(false, 8_999);
        assert_eq!(promises.deadline_ms(), Some(13_000));
    }
}

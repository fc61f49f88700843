//! Work for one member that goes on beside what clients of all members wait for.
//!
//! Sending old entries or an archive costs the leader's disk and processor, and the follower's acknowledgements tell how
//! long it takes with them. A fixed rate would be too fast for one machine and too slow for another. So such work takes a
//! share of the *time*: after each piece it rests a few times as long as the piece took, as long as clients write.
//! Whatever is contended, a disk, a processor or a link, makes a piece take longer, and the rest with it.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::types::LogIndex;

/// A piece that took longer was waited for, by nobody's work: a follower that was away, or nothing to be sent.
const LONGEST_REST: Duration = Duration::from_millis(250);

/// Clients have ceased to write when nothing was applied for so long. A piece takes less time than a batch does, so that nothing was
/// applied since the piece before says nothing.
const QUIET: Duration = Duration::from_millis(100);

/// Whether clients write.
#[derive(Debug)]
pub(super) struct Writes {
    applied: LogIndex,
    moved: Option<Instant>,
}

impl Writes {
    pub(super) fn behind(applied: LogIndex) -> Self {
        Self { applied, moved: None }
    }

    pub(super) fn have_ceased(&mut self, applied: LogIndex, now: Instant) -> bool {
        if std::mem::replace(&mut self.applied, applied) != applied {
            self.moved = Some(now);
        }
        self.moved.is_none_or(|moved| now >= moved + QUIET)
    }
}

/// See the top of this file.
#[derive(Debug)]
pub(super) struct Pace {
    since: Instant,
    /// Rests are so many times as long as the work.
    rest: f32,
}

impl Pace {
    pub(super) fn new(rest: f32) -> Self {
        Self { since: Instant::now(), rest }
    }

    /// A piece of work is done. Comes back after the rest; there is none if the work must not be slowed down.
    pub(super) fn rest(&mut self, hurry: bool) {
        let until = Instant::now() + self.due(hurry);
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            thread::park_timeout(left);
        }
        self.since = Instant::now();
    }

    /// So long, from now on.
    fn due(&mut self, hurry: bool) -> Duration {
        let rest = if hurry { Duration::ZERO } else { self.rest_after(self.since.elapsed()) };
        self.since = Instant::now() + rest;
        rest
    }

    fn rest_after(&self, work: Duration) -> Duration {
        work.mul_f32(self.rest).min(LONGEST_REST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_between_two_batches_is_no_quiet() {
        let (mut writes, began) = (Writes::behind(LogIndex(7)), Instant::now());
        let looks = [(7, 0), (8, 1), (8, 2), (8, 100), (8, 101), (9, 102)];
        let ceased =
            looks.map(|(applied, ms)| writes.have_ceased(LogIndex(applied), began + Duration::from_millis(ms)));
        assert_eq!(ceased, [true, false, false, false, true, false]);
    }

    #[test]
    fn a_rest_is_a_multiple_of_the_work() {
        let mut pace = Pace { since: Instant::now() - Duration::from_millis(10), rest: 2.0 };
        assert_eq!(pace.rest_after(Duration::from_millis(5)), Duration::from_millis(10));
        assert_eq!(pace.rest_after(Duration::from_secs(3_600)), LONGEST_REST);
        let began = Instant::now();
        pace.rest(true);
        pace.since -= Duration::from_millis(10);
        pace.rest(false);
        assert!(began.elapsed() >= Duration::from_millis(20), "{:?}", began.elapsed());
    }
}

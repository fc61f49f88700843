//! Work for one member that goes on beside what clients of all members wait for.
//!
//! Sending old entries or an archive costs the leader's disk and processor, and the follower's acknowledgements tell how
//! long it takes with them. A fixed rate would be too fast for one machine and too slow for another. So such work takes a
//! share of the *time*: after each piece it rests a few times as long as the piece took, as long as clients write.
//! Whatever is contended, a disk, a processor or a link, makes a piece take longer, and the rest with it.
//!
//! That alone knows no end: where cores and disk are busy a piece mostly waits its turn, and that wait is multiplied too
//! (`docs/decisions/background-work.md`). A copy of the state therefore has a least rate too, and rests only while it is ahead of that.
//!
//! A low priority does not take a thread off its core at once: who wakes may wait for the end of its time slice, and a put wakes some
//! ten threads in a row. So within a piece the work offers its core again and again, if it can afford to (`docs/decisions/background-work.md`).

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::types::LogIndex;

/// A piece that took longer was waited for, by nobody's work: a follower that was away, or nothing to be sent.
const LONGEST_REST: Duration = Duration::from_millis(250);

/// So much of a delay is made up for. More, and clients would go without rests for long after a stall that they suffered too.
const MOST_OWED: Duration = Duration::from_secs(2);

/// Bytes a second of a copy that passes over the state twice, as a newcomer's does: a GiB in 49 s.
pub(super) const LEAST_RATE: u32 = 44_000_000;

/// Read between two offers of the core: less than a tenth of a millisecond.
pub const TURN_BYTES: usize = 16 << 10;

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
pub struct Pace {
    since: Instant,
    /// Rests are so many times as long as the work.
    rest: f32,
    schedule: Option<Schedule>,
    /// Whether the last rest was left out.
    hurries: bool,
    /// Since the core was offered.
    bytes: usize,
}

/// When pieces have to be done at the least rate.
#[derive(Debug)]
struct Schedule {
    began: Instant,
    piece: Duration,
    /// Of the last piece, from `began`.
    due: Duration,
}

impl Schedule {
    /// A piece is done: how much too early.
    fn ahead(&mut self, now: Instant) -> Duration {
        let now = now - self.began;
        self.due = (self.due + self.piece).clamp(now.saturating_sub(MOST_OWED), now + LONGEST_REST);
        self.due.saturating_sub(now)
    }

    /// Whether the piece that is under way can still be done in time.
    fn is_kept(&self, now: Instant) -> bool {
        now < self.began + self.due + self.piece
    }
}

impl Pace {
    /// Rests are `rest` times as long as the work.
    #[must_use]
    pub fn new(rest: f32) -> Self {
        Self { since: Instant::now(), rest, schedule: None, hurries: false, bytes: 0 }
    }

    /// Rests do not make pieces of `piece_bytes` slower than `rate` bytes a second.
    #[must_use]
    pub fn at_least(self, rate: u32, piece_bytes: usize) -> Self {
        let piece = Duration::from_secs(piece_bytes as u64) / rate;
        Self { schedule: Some(Schedule { began: self.since, piece, due: Duration::ZERO }), ..self }
    }

    /// A piece of work is done. Comes back after the rest; there is none if the work must not be slowed down.
    pub fn rest(&mut self, hurry: bool) {
        let now = Instant::now();
        let rest = self.rest_at(now);
        let until = if hurry { now } else { now + rest };
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            thread::park_timeout(left);
        }
        (self.since, self.hurries) = (Instant::now(), hurry);
    }

    /// So many bytes of a piece are done. Now and then whoever waits for this core gets it.
    pub fn passed(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= TURN_BYTES {
            self.bytes = 0;
            if self.can_wait(Instant::now()) {
                thread::yield_now();
            }
        }
    }

    /// Where the cores are taken, who gives one up does not get it back soon.
    fn can_wait(&self, now: Instant) -> bool {
        !self.hurries && self.schedule.as_ref().is_none_or(|schedule| schedule.is_kept(now))
    }

    fn rest_at(&mut self, now: Instant) -> Duration {
        let longest = self.schedule.as_mut().map_or(LONGEST_REST, |schedule| schedule.ahead(now));
        (now - self.since).mul_f32(self.rest).min(longest)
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
        let mut pace = Pace::new(2.0);
        assert_eq!(pace.rest_at(pace.since + Duration::from_millis(5)), Duration::from_millis(10));
        assert_eq!(pace.rest_at(pace.since + Duration::from_secs(3_600)), LONGEST_REST);
        let began = Instant::now();
        pace.rest(true);
        pace.since -= Duration::from_millis(10);
        pace.rest(false);
        assert!(began.elapsed() >= Duration::from_millis(20), "{:?}", began.elapsed());
    }

    /// Milliseconds that pieces take with their rests, when each is so many of work and the least rate allows ten.
    fn took(work: impl IntoIterator<Item = u64>) -> u128 {
        let mut pace = Pace::new(4.0).at_least(100, 1);
        let began = pace.since;
        for ms in work {
            let done = pace.since + Duration::from_millis(ms);
            pace.since = done + pace.rest_at(done);
        }
        ((pace.since - began).as_micros() + 500) / 1_000
    }

    #[test]
    fn only_who_has_time_offers_its_core() {
        let mut pace = Pace::new(0.0).at_least(100, 1);
        let at = |ms| Duration::from_millis(ms);
        let began = pace.since;
        assert!(pace.can_wait(began + at(9)) && !pace.can_wait(began + at(10)));
        pace.rest_at(began + at(30));
        assert!(!pace.can_wait(began + at(31)), "the second piece was due at 20");
        pace.rest(true);
        assert!(!pace.can_wait(began));
    }

    #[test]
    fn rests_keep_the_least_rate() {
        assert_eq!(took([1; 100]), 500, "quick work rests as without it");
        assert_eq!(took([5; 100]), 1_000);
        assert_eq!(took([20; 100]), 2_000, "slow work does not rest");
        assert_eq!(took([500].into_iter().chain([5; 199])), 2_000, "a delay is made up for");
        assert_eq!(took([60_000].into_iter().chain([5; 1_000])), 68_000, "of a long one only a part");
        assert_eq!(took([1; 1_000].into_iter().chain([5; 100])), 6_245, "little is saved up for later");
    }
}

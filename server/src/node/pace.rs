//! Throttles background work, such as sending old entries or a snapshot, to limit its impact on clients.
//!
//! No fixed rate suits every machine, so the work gets a share of the *time*. While clients write, it pauses after each
//! chunk for a multiple of the chunk's duration, which includes waiting for acknowledgements. Contention for disk, CPU
//! or network lengthens both.
//!
//! On a busy machine this multiplies queueing delay too, and the work might never finish. A copy of the state therefore
//! also has a minimum rate, and pauses only while ahead of it.
//!
//! A low-priority thread is not preempted immediately, and a put wakes about ten threads in sequence, each of which may
//! wait for a time slice. So the work also yields the CPU regularly within a chunk, if it is on schedule.
//!
//! See `docs/decisions/background-work.md`.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::types::LogIndex;

/// Maximum pause. A chunk that would earn more was mostly idle, as when the follower was down or there was nothing to
/// send.
const LONGEST_REST: Duration = Duration::from_millis(250);

/// Maximum delay to make up. More would disable pauses for long after a stall that clients suffered too.
const MOST_OWED: Duration = Duration::from_secs(2);

/// Minimum rate in bytes per second. A new member's copy makes two passes over the state, so 1 GiB takes 49 s.
pub(super) const LEAST_RATE: u32 = 44_000_000;

/// Bytes processed between CPU yields, which takes under 0.1 ms.
pub const TURN_BYTES: usize = 16 << 10;

/// Writes have stopped if nothing was applied for this long. Comparing consecutive chunks is not enough, since a chunk
/// is faster than a write batch.
const QUIET: Duration = Duration::from_millis(100);

/// Detects whether clients are writing.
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

/// A throttle for one background job.
#[derive(Debug)]
pub struct Pace {
    since: Instant,
    /// Ratio of pause to work time.
    rest: f32,
    schedule: Option<Schedule>,
    /// Whether the last pause was skipped.
    hurries: bool,
    /// Bytes since the last yield point.
    bytes: usize,
}

/// Chunk deadlines at the minimum rate.
#[derive(Debug)]
struct Schedule {
    began: Instant,
    piece: Duration,
    /// Deadline of the last chunk, relative to `began`.
    due: Duration,
}

impl Schedule {
    /// Records a finished chunk and returns how far ahead of schedule it is.
    fn ahead(&mut self, now: Instant) -> Duration {
        let now = now - self.began;
        self.due = (self.due + self.piece).clamp(now.saturating_sub(MOST_OWED), now + LONGEST_REST);
        self.due.saturating_sub(now)
    }

    /// Returns whether the current chunk can still meet its deadline.
    fn is_kept(&self, now: Instant) -> bool {
        now < self.began + self.due + self.piece
    }
}

impl Pace {
    /// Creates a throttle that pauses `rest` times as long as it works.
    #[must_use]
    pub fn new(rest: f32) -> Self {
        Self { since: Instant::now(), rest, schedule: None, hurries: false, bytes: 0 }
    }

    /// Limits pauses so that chunks of `piece_bytes` achieve at least `rate` bytes per second.
    #[must_use]
    pub fn at_least(self, rate: u32, piece_bytes: usize) -> Self {
        let piece = Duration::from_secs(piece_bytes as u64) / rate;
        Self { schedule: Some(Schedule { began: self.since, piece, due: Duration::ZERO }), ..self }
    }

    /// Pauses after a finished chunk, unless `hurry` is set.
    pub fn rest(&mut self, hurry: bool) {
        let now = Instant::now();
        let rest = self.rest_at(now);
        let until = if hurry { now } else { now + rest };
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            thread::park_timeout(left);
        }
        (self.since, self.hurries) = (Instant::now(), hurry);
    }

    /// Records progress within a chunk, and periodically yields the CPU.
    pub fn passed(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= TURN_BYTES {
            self.bytes = 0;
            if self.can_wait(Instant::now()) {
                thread::yield_now();
            }
        }
    }

    /// Returns whether there is time to yield. On a saturated machine a yield can take long.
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
    fn a_short_gap_between_batches_is_not_idleness() {
        let (mut writes, began) = (Writes::behind(LogIndex(7)), Instant::now());
        let looks = [(7, 0), (8, 1), (8, 2), (8, 100), (8, 101), (9, 102)];
        let ceased =
            looks.map(|(applied, ms)| writes.have_ceased(LogIndex(applied), began + Duration::from_millis(ms)));
        assert_eq!(ceased, [true, false, false, false, true, false]);
    }

    #[test]
    fn a_pause_is_proportional_to_the_work() {
        let mut pace = Pace::new(2.0);
        assert_eq!(pace.rest_at(pace.since + Duration::from_millis(5)), Duration::from_millis(10));
        assert_eq!(pace.rest_at(pace.since + Duration::from_secs(3_600)), LONGEST_REST);
        let began = Instant::now();
        pace.rest(true);
        pace.since -= Duration::from_millis(10);
        pace.rest(false);
        assert!(began.elapsed() >= Duration::from_millis(20), "{:?}", began.elapsed());
    }

    /// Returns the total milliseconds, including pauses, for chunks with the given work times. The minimum rate allows
    /// 10 ms each.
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
    fn work_yields_only_when_ahead_of_schedule() {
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
    fn pauses_preserve_the_minimum_rate() {
        assert_eq!(took([1; 100]), 500, "quick work rests as without it");
        assert_eq!(took([5; 100]), 1_000);
        assert_eq!(took([20; 100]), 2_000, "slow work does not rest");
        assert_eq!(took([500].into_iter().chain([5; 199])), 2_000, "a delay is made up for");
        assert_eq!(took([60_000].into_iter().chain([5; 1_000])), 68_000, "of a long one only a part");
        assert_eq!(took([1; 1_000].into_iter().chain([5; 100])), 6_245, "little is saved up for later");
    }
}

//! Sizes expiry commands when many leases expire at once. Reads no clock: the caller passes `now_ms`.
//!
//! Writes wait for earlier expiry commands, so these are sent one at a time and are as small as the target rate
//! [`A_MS`] allows. With slower commits they are larger, but writes are slower too, so the relative impact is the same.
//! When expiry lags the target, two commands are in flight: one is synced while the other is applied.
//!
//! This only hides commit latency. If apply is the bottleneck (a slow CPU, or many keys per lease), larger commands
//! would delay writes without expiring leases sooner. So lag caused by apply does not enlarge them
//! (`docs/decisions/background-work.md`).

use std::time::Duration;

use super::expiry::FEW_HANDED_OUT;

/// Minimum target rate in leases per millisecond: 100,000 in under 2.9 seconds.
const A_MS: u64 = 35;
/// A command grows by the square of the lag, measured in units of this many leases. One slow sync has little effect,
/// and a slow disk reaches the maximum size after 125 ms.
const BEHIND: u64 = 200;
/// Apply utilization at which larger commands no longer increase the expiry rate.
const BUSY_PERCENT: u64 = 95;
/// Maximum leases per command: enough for the target rate when a commit takes 15 ms.
const MOST: usize = 512;

/// Lag, in leases, at which a second command is proposed. A write then waits for both, but once apply uses most of the
/// time budget, a single command would have to be larger than the two combined.
const BEHIND_FOR_TWO: u64 = 100;

/// Tracks expired leases that are not yet proposed. Holds `None` if there are none.
#[derive(Debug, Default)]
pub(super) struct Backlog(Option<Waiting>);

#[derive(Clone, Copy, Debug, Default)]
struct Waiting {
    /// When the current backlog began.
    since_ms: u64,
    /// Leases taken since `since_ms`.
    taken: u64,
    /// Leases in the last command.
    last: usize,
    /// Lag, in leases, caused by commands that applied too slowly for the target rate.
    excused: u64,
}

impl Backlog {
    /// Returns the number of leases by which expiry lags the target rate.
    fn owed(&self, now_ms: u64) -> u64 {
        let due = |waiting: Waiting| now_ms.saturating_sub(waiting.since_ms).saturating_mul(A_MS);
        self.0.map_or(0, |waiting| due(waiting).saturating_sub(waiting.taken))
    }

    /// Returns whether another command may be proposed with `on_their_way` leases in flight.
    pub(super) fn has_room(&self, on_their_way: usize, now_ms: u64) -> bool {
        let beside = self.0.filter(|_| self.owed(now_ms) >= BEHIND_FOR_TWO).map_or(0, |waiting| waiting.last);
        on_their_way < FEW_HANDED_OUT + beside
    }

    /// Returns the maximum number of leases in the next command.
    pub(super) fn piece(&self, now_ms: u64) -> usize {
        let behind = self.owed(now_ms).saturating_sub(self.0.map_or(0, |waiting| waiting.excused));
        let more = usize::try_from((behind / BEHIND).saturating_pow(2)).unwrap_or(MOST);
        FEW_HANDED_OUT.saturating_add(more).min(MOST)
    }

    /// Records that `leases` leases were taken, and whether more are waiting.
    pub(super) fn took(&mut self, leases: usize, more_wait: bool, now_ms: u64) {
        let before = self.0.unwrap_or(Waiting { since_ms: now_ms, ..Waiting::default() });
        let last = if leases > 0 { leases } else { before.last };
        self.0 = more_wait.then_some(Waiting { taken: before.taken + leases as u64, last, ..before });
    }

    /// Records how long a command of `leases` leases took to apply.
    pub(super) fn applied(&mut self, leases: usize, time: Duration) {
        if let Some(waiting) = &mut self.0 {
            let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            let due = us.saturating_mul(100 * A_MS) / (1_000 * BUSY_PERCENT);
            waiting.excused = waiting.excused.saturating_add(due.saturating_sub(leases as u64));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds needed to expire 100,000 leases at `command_us` per command, and the largest command
    /// size.
    fn drained(backlog: &mut Backlog, from_ms: u64, command_us: u64) -> (u64, usize) {
        let (mut left, mut us, mut largest) = (100_000, 0, 0);
        while left > 0 {
            let now_ms = from_ms + us / 1_000;
            let piece = backlog.piece(now_ms).min(left);
            (left, us, largest) = (left - piece, us + command_us, largest.max(piece));
            backlog.took(piece, left > 0, now_ms);
            backlog.applied(piece, Duration::from_micros(5) * piece as u32);
        }
        (us / 1_000, largest)
    }

    #[test]
    fn batches_are_the_smallest_that_sustain_the_target_rate() {
        // Shared by all cases, to check that idle time between backlogs does not count as lag.
        let mut backlog = Backlog::default();
        for (minute, (command_us, within_ms, at_most)) in (1..).zip([
            (300, 1_000, 32),
            (1_000, 2_900, 36),
            (10_000, 3_000, 356),
            (100_000, 20_000, MOST),
            (300, 1_000, 32),
        ]) {
            let (ms, largest) = drained(&mut backlog, minute * 60_000, command_us);
            assert!(ms <= within_ms && largest <= at_most, "{command_us} µs: {ms} ms, {largest} leases");
        }
    }

    #[test]
    fn batches_do_not_grow_when_apply_is_the_bottleneck() {
        // First cheap leases at the target rate, then a slow CPU, then leases with 100 keys each.
        let (mut backlog, mut us) = (Backlog::default(), 0);
        for (lease_us, idle_us) in [(10, 590), (35, 40), (2_000, 1_000)] {
            for _ in 0..1_000 {
                let piece = backlog.piece(us / 1_000);
                assert_eq!(piece, FEW_HANDED_OUT, "after {us} µs, at {lease_us} for each lease");
                backlog.took(piece, true, us / 1_000);
                backlog.applied(piece, Duration::from_micros(lease_us) * piece as u32);
                us += idle_us + lease_us * piece as u64;
            }
        }
        assert!(backlog.has_room(FEW_HANDED_OUT, us / 1_000), "a second command hides the commit");
    }

    #[test]
    fn one_slow_sync_barely_changes_the_batch_size() {
        let mut backlog = Backlog::default();
        backlog.took(FEW_HANDED_OUT, true, 0);
        assert_eq!([1, 30, 250].map(|now_ms| backlog.piece(now_ms)), [32, 57, MOST]);
    }
}

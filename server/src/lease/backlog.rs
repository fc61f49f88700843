//! How many leases one command ends when many have run out. Pure: `now_ms` is handed in.
//!
//! A write waits for such commands in front of it. So they are as few and as small as keeps up [`A_MS`]: one at a time. Where a commit
//! takes longer they are larger, and a write, which takes longer there too, feels them as little. Behind that pace there are two, of
//! which one is synced while the other is applied (decisions 038, 042 and 043).
//!
//! All that only hides commits. Where applying itself cannot keep the pace, as on a slow processor or with many keys on each lease, larger
//! commands would end nothing sooner and hold writes up for longer. So they do not grow for what is lost by applying (`docs/decisions/background-work.md`).

use std::time::Duration;

use super::expiry::FEW_HANDED_OUT;

/// Leases that end in a millisecond, at least: 100,000 in less than 2.9 seconds.
const A_MS: u64 = 35;
/// A command grows by the square of what is behind that, counted in so many leases. One slow sync changes it little, and a slow disk
/// has the largest after an eighth of a second.
const BEHIND: u64 = 200;
/// Who applies for this part of the time could end no more leases by larger commands.
const BUSY_PERCENT: u64 = 95;
/// What the pace asks of a command whose commit takes fifteen milliseconds.
const MOST: usize = 512;

/// So many leases behind the pace, a second command sets out. A write then waits for both; but one alone must grow to more than both
/// once applying takes most of the time that the pace allows.
const BEHIND_FOR_TWO: u64 = 100;

/// None: no lease waits for its turn.
#[derive(Debug, Default)]
pub(super) struct Backlog(Option<Waiting>);

#[derive(Clone, Copy, Debug, Default)]
struct Waiting {
    /// Leases have waited without a break since then.
    since_ms: u64,
    /// So many have had their turn since.
    taken: u64,
    /// Of them in the last command.
    last: usize,
    /// So many more were due while commands were applied that took longer than the pace allows.
    excused: u64,
}

impl Backlog {
    /// Leases by which the pace is missed.
    fn owed(&self, now_ms: u64) -> u64 {
        let due = |waiting: Waiting| now_ms.saturating_sub(waiting.since_ms).saturating_mul(A_MS);
        self.0.map_or(0, |waiting| due(waiting).saturating_sub(waiting.taken))
    }

    /// Whether another command may set out while so many leases are on their way.
    pub(super) fn has_room(&self, on_their_way: usize, now_ms: u64) -> bool {
        let beside = self.0.filter(|_| self.owed(now_ms) >= BEHIND_FOR_TWO).map_or(0, |waiting| waiting.last);
        on_their_way < FEW_HANDED_OUT + beside
    }

    /// Leases of the next command, at most.
    pub(super) fn piece(&self, now_ms: u64) -> usize {
        let behind = self.owed(now_ms).saturating_sub(self.0.map_or(0, |waiting| waiting.excused));
        let more = usize::try_from((behind / BEHIND).saturating_pow(2)).unwrap_or(MOST);
        FEW_HANDED_OUT.saturating_add(more).min(MOST)
    }

    /// So many were handed out; `more_wait` behind them.
    pub(super) fn took(&mut self, leases: usize, more_wait: bool, now_ms: u64) {
        let before = self.0.unwrap_or(Waiting { since_ms: now_ms, ..Waiting::default() });
        let last = if leases > 0 { leases } else { before.last };
        self.0 = more_wait.then_some(Waiting { taken: before.taken + leases as u64, last, ..before });
    }

    /// To apply a command of so many leases took so long.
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

    /// Milliseconds until 100,000 are gone if a command takes so many microseconds, and the largest command.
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
    fn commands_are_as_small_as_keeps_the_pace() {
        // One for all of them: the quiet between two backlogs is no debt.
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
    fn commands_do_not_grow_where_applying_is_the_limit() {
        // Cheap ones at the pace come first. Then a processor that is too slow, and leases with a hundred keys each.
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
    fn one_slow_sync_changes_little() {
        let mut backlog = Backlog::default();
        backlog.took(FEW_HANDED_OUT, true, 0);
        assert_eq!([1, 30, 250].map(|now_ms| backlog.piece(now_ms)), [32, 57, MOST]);
    }
}

//! How many leases one command ends when many have run out. Pure: `now_ms` is handed in.
//!
//! A write waits for such commands in front of it. So they are as few and as small as keeps up [`A_MS`]: one at a time. Where a commit
//! takes longer they are larger, and a write, which takes longer there too, feels them as little. Behind that pace there are two, of
//! which one is synced while the other is applied (decisions 038, 042 and 043).
//!
//! All that only hides commits. Where applying itself cannot keep the pace, as on a slow processor or with many keys on each lease, larger
//! commands would end nothing sooner and hold writes up for longer. So nothing is owed for the time that applying takes (decision 044).

use std::time::Duration;

use super::expiry::FEW_HANDED_OUT;

/// Leases that end in a millisecond, at least: 100,000 in less than 2.9 seconds.
const A_MS: u64 = 35;
/// A command grows by the square of what is behind that, counted in so many leases. One slow sync changes it little, and a slow disk
/// has the largest after an eighth of a second.
const BEHIND: u64 = 200;
/// Who applies for this part of the time keeps the pace, however few leases that ends.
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
    /// To apply their ends took so long.
    applying: Duration,
}

impl Waiting {
    /// As how many leases it counts, what was done since.
    fn done(self) -> u64 {
        let applying_ms = u64::try_from(self.applying.as_millis()).unwrap_or(u64::MAX);
        self.taken.max(applying_ms.saturating_mul(100 * A_MS) / BUSY_PERCENT)
    }
}

impl Backlog {
    /// Leases by which the pace is missed.
    fn owed(&self, now_ms: u64) -> u64 {
        let due = |waiting: Waiting| now_ms.saturating_sub(waiting.since_ms).saturating_mul(A_MS);
        self.0.map_or(0, |waiting| due(waiting).saturating_sub(waiting.done()))
    }

    /// Whether another command may set out while so many leases are on their way.
    pub(super) fn has_room(&self, on_their_way: usize, now_ms: u64) -> bool {
        let beside = self.0.filter(|_| self.owed(now_ms) >= BEHIND_FOR_TWO).map_or(0, |waiting| waiting.last);
        on_their_way < FEW_HANDED_OUT + beside
    }

    /// Leases of the next command, at most.
    pub(super) fn piece(&self, now_ms: u64) -> usize {
        let more = usize::try_from((self.owed(now_ms) / BEHIND).saturating_pow(2)).unwrap_or(MOST);
        FEW_HANDED_OUT.saturating_add(more).min(MOST)
    }

    /// So many were handed out; `more_wait` behind them.
    pub(super) fn took(&mut self, leases: usize, more_wait: bool, now_ms: u64) {
        let before = self.0.unwrap_or(Waiting { since_ms: now_ms, ..Waiting::default() });
        let last = if leases > 0 { leases } else { before.last };
        self.0 = more_wait.then_some(Waiting { taken: before.taken + leases as u64, last, ..before });
    }

    /// To apply a command took so long.
    pub(super) fn applied(&mut self, time: Duration) {
        if let Some(waiting) = &mut self.0 {
            waiting.applying += time;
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
            backlog.applied(Duration::from_micros(5) * piece as u32);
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
        // Leases with a hundred keys each, behind commits of a millisecond: the pace is missed seventy times over.
        let (mut backlog, mut us) = (Backlog::default(), 0);
        for _ in 0..1_000 {
            let piece = backlog.piece(us / 1_000);
            assert_eq!(piece, FEW_HANDED_OUT, "after {us} µs");
            backlog.took(piece, true, us / 1_000);
            backlog.applied(Duration::from_millis(2) * piece as u32);
            us += 1_000 + 2_000 * piece as u64;
        }
        assert!(!backlog.has_room(FEW_HANDED_OUT, us / 1_000));
    }

    #[test]
    fn one_slow_sync_changes_little() {
        let mut backlog = Backlog::default();
        backlog.took(FEW_HANDED_OUT, true, 0);
        assert_eq!([1, 30, 250].map(|now_ms| backlog.piece(now_ms)), [32, 57, MOST]);
    }
}

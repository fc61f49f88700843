//! How many leases one command ends when many have run out. Pure: `now_ms` is handed in.
//!
//! One such command is on its way at a time, and a write waits for the one in front of it. So they are as small as keeps up
//! [`A_MS`]: where a commit takes longer they are larger, and a write, which takes longer there too, feels them as little
//! (`docs/decisions/038-leases-that-end-together.md`).

use super::expiry::FEW_HANDED_OUT;

/// Leases that end in a millisecond, at least: 100,000 in two and a half seconds.
const A_MS: u64 = 40;
/// What is behind that is made up for over so many commands, not by one.
const SPREAD: u64 = 32;
/// Some five milliseconds of applying.
const MOST: usize = 512;

/// Since when leases have waited for their turn without a break, and how many have had it since.
#[derive(Debug, Default)]
pub(super) struct Backlog(Option<(u64, u64)>);

impl Backlog {
    /// Leases of the next command, at most.
    pub(super) fn piece(&self, now_ms: u64) -> usize {
        let owed = |(since, taken)| now_ms.saturating_sub(since).saturating_mul(A_MS).saturating_sub(taken);
        let more = usize::try_from(self.0.map_or(0, owed) / SPREAD).unwrap_or(MOST);
        FEW_HANDED_OUT.saturating_add(more).min(MOST)
    }

    /// So many were handed out; `more_wait` behind them.
    pub(super) fn took(&mut self, leases: usize, more_wait: bool, now_ms: u64) {
        let (since, taken) = self.0.unwrap_or((now_ms, 0));
        self.0 = more_wait.then_some((since, taken + leases as u64));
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
        }
        (us / 1_000, largest)
    }

    #[test]
    fn commands_are_as_small_as_keeps_the_pace() {
        // One for all of them: the quiet between two backlogs is no debt.
        let mut backlog = Backlog::default();
        for (minute, (command_us, within_ms, at_most)) in (1..).zip([
            (300, 1_500, 20),
            (1_000, 2_600, 41),
            (10_000, 2_900, 401),
            (100_000, 20_000, MOST),
            (300, 1_500, 20),
        ]) {
            let (ms, largest) = drained(&mut backlog, minute * 60_000, command_us);
            assert!(ms <= within_ms && largest <= at_most, "{command_us} µs: {ms} ms, {largest} leases");
        }
    }
}

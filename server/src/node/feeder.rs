//! The catch-up reader (feeder) thread, which reads old log entries for lagging followers in the background.
//!
//! [`super::core`] decides which batches to read and when. This thread reads them, throttled by a [`Pace`]. To ensure
//! that a follower catches up, it pauses only while clients write and the follower has been sent [`GAIN`] times the
//! log's growth since feeding began.
//!
//! At most two batches per follower are queued, since Raft requests no more.

use std::{collections::VecDeque, sync::Arc};

use super::{
    core::Fetch,
    log::{LogIo, LogReader, ReadError},
    pace::Pace,
    queue::{Queue, Taken},
    raft_thread::Event,
    thread::stop_process,
};
use crate::types::LogIndex;

/// Minimum ratio of feed rate to write rate. At 2, catching up takes as long as the missed writes took.
const GAIN: i64 = 2;
/// Maximum credit in entries, which pauses use up later. `MOST_OWED` caps the debt, so that a slow period is not
/// compensated forever.
const MOST_AHEAD: i64 = 1_000;
const MOST_OWED: i64 = 100_000;
/// Maximum followers tracked, more than any cluster feeds at once. An eviction costs only one pause.
const MAX_ACCOUNTS: usize = 16;

/// Ratio of pause to work time while clients write. It is high because applying the entries costs more than sending
/// them and is not timed here. A ratio of 20 raises put p99 by a factor of 1.1 to 1.5 (`make catchup`).
const REST: f32 = 40.0;

pub(super) struct Feeder<Io: LogIo> {
    pub(super) reader: LogReader<Io>,
    pub(super) fetches: Arc<Queue<Fetch>>,
    pub(super) raft: Arc<Queue<Event>>,
}

/// One follower's progress against the target feed rate.
#[derive(Debug)]
struct Account {
    /// First index of its next batch.
    next: LogIndex,
    /// End of the log when its last batch was read.
    last: LogIndex,
    /// Entries sent, minus [`GAIN`] times the log's growth.
    ahead: i64,
    /// Whether the log grew since its last batch.
    grew: bool,
}

impl Account {
    /// Returns whether to skip the pause, because the follower is below its target rate or no client is writing.
    fn may_not_rest(&self) -> bool {
        self.ahead < 0 || !self.grew
    }
}

/// Accounts, most recently used last.
#[derive(Debug, Default)]
struct Accounts(VecDeque<Account>);

impl Accounts {
    /// Takes and updates the account for a batch starting at `from`. The log ends at `last`.
    fn take(&mut self, from: LogIndex, last: LogIndex) -> Account {
        let place = self.0.iter().position(|account| account.next == from);
        let Some(account) = place.and_then(|place| self.0.remove(place)) else {
            return Account { next: from, last, ahead: 0, grew: true };
        };
        let grown = i64::try_from(last.0.saturating_sub(account.last.0)).unwrap_or(MOST_OWED).min(MOST_OWED);
        let ahead = (account.ahead - GAIN * grown).max(-MOST_OWED);
        Account { last, ahead, grew: grown > 0, ..account }
    }

    fn put(&mut self, account: Account, sent: usize) {
        let sent = sent as u64;
        let ahead = account.ahead.saturating_add_unsigned(sent).min(MOST_AHEAD);
        if self.0.len() == MAX_ACCOUNTS {
            self.0.pop_front();
        }
        self.0.push_back(Account { next: LogIndex(account.next.0 + sent), ahead, ..account });
    }
}

impl<Io: LogIo> Feeder<Io> {
    /// Runs until the queue is closed and empty.
    pub(super) fn run(self) {
        let (mut pace, mut waiting) = (Pace::new(REST), Vec::new());
        let mut accounts = Accounts::default();
        while self.fetches.take(&mut waiting, None) == Taken::Some {
            for fetch in waiting.drain(..) {
                let account = accounts.take(fetch.from, self.reader.last_index());
                pace.rest(account.may_not_rest());
                accounts.put(account, self.step(fetch).unwrap_or_else(|failed| stop_process(failed)));
            }
        }
    }

    /// Reads the requested entries and passes them to Raft. Returns their number.
    pub(super) fn step(&self, fetch: Fetch) -> Result<usize, ReadError> {
        let entries = fetch.read(&self.reader)?;
        let count = entries.len();
        self.raft.push(Event::Fetched { fetch, entries });
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many batches it takes for followers lagging by `behind` to catch up, or `None` after `most`. The log
    /// grows by `in_work` per read and `in_rest` per pause.
    fn fed(behind: &[u64], piece: u64, in_work: u64, in_rest: u64, most: usize) -> Option<usize> {
        let (mut accounts, mut last) = (Accounts::default(), LogIndex(100_000));
        let mut next: Vec<_> = behind.iter().map(|behind| LogIndex(last.0 - behind)).collect();
        for n in 0..most {
            let follower = n % next.len();
            let from = next[follower];
            let account = accounts.take(from, last);
            last.0 += in_work + if account.may_not_rest() { 0 } else { in_rest };
            let sent = piece.min(last.0 - from.0);
            accounts.put(account, usize::try_from(sent).expect("a piece is small"));
            next[follower].0 += sent;
            if next.iter().all(|next| next.0 + in_work + in_rest >= last.0) {
                return Some(n);
            }
        }
        None
    }

    #[test]
    fn a_follower_catches_up_while_the_log_grows() {
        // The log grows by four batches per pause, so pausing after every second batch would never catch up.
        assert!(fed(&[50_000], 65, 5, 260, 10_000).is_some());
        assert!(fed(&[50_000, 40_000, 30_000], 65, 5, 260, 20_000).is_some());
        // With few writes, it pauses every time.
        assert_eq!(fed(&[5_000], 500, 1, 10, 100), Some(10));
        assert_eq!(fed(&[50_000], 65, 65, 0, 10_000), None, "as fast as it can be read is no faster than it grows");
    }

    #[test]
    fn tracked_read_positions_are_bounded() {
        let mut accounts = Accounts::default();
        for from in 0..1_000 {
            let account = accounts.take(LogIndex(from * 1_000), LogIndex(u64::MAX));
            accounts.put(account, 1);
        }
        assert_eq!(accounts.0.len(), MAX_ACCOUNTS);
    }
}

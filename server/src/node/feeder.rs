//! The feeder thread: reads old entries from the log for followers that are far behind, beside what clients wait for.
//!
//! What is read, and when the next piece may be, is decided in [`super::core`]; here it is read at a [`Pace`]. A follower
//! must come nearer all the same: there is no rest unless it has been sent [`GAIN`] times what the log grew by since it
//! began to be fed, and none while nobody writes.
//!
//! *Bound:* two pieces for each follower wait at most, as raft is asked for no more.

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

/// A follower that is fed at twice the rate of the writes needs as long as they took.
const GAIN: i64 = 2;
/// What a follower may be ahead of that, in entries: it is slowed down for it later. And what it may owe: a follower that
/// could not be fed as fast is not made up for for ever.
const MOST_AHEAD: i64 = 1_000;
const MOST_OWED: i64 = 100_000;
/// Followers whose accounts are kept: more than are fed at a time in any cluster, and one too few costs a rest.
const MAX_ACCOUNTS: usize = 16;

/// While clients write, reading and sending take a 41st of the time: what is fed has to be applied too, which is the larger
/// part, and is not waited for. At a 21st, puts meanwhile had a p99 of 1.1 to 1.5 times the quiet one (`make catchup`).
const REST: f32 = 40.0;

pub(super) struct Feeder<Io: LogIo> {
    pub(super) reader: LogReader<Io>,
    pub(super) fetches: Arc<Queue<Fetch>>,
    pub(super) raft: Arc<Queue<Event>>,
}

/// Of one follower: what it was sent, and what it would have to be.
#[derive(Debug)]
struct Account {
    /// Where its next piece begins.
    next: LogIndex,
    /// End of the log when its last piece was read.
    last: LogIndex,
    /// Entries that it was sent, less [`GAIN`] times those that the log grew by.
    ahead: i64,
    /// Whether the log grew since its last piece.
    grew: bool,
}

impl Account {
    /// It comes no nearer, or nobody writes whom it could disturb.
    fn may_not_rest(&self) -> bool {
        self.ahead < 0 || !self.grew
    }
}

/// The newest last.
#[derive(Debug, Default)]
struct Accounts(VecDeque<Account>);

impl Accounts {
    /// A piece is to be read from there on, and the log ends at `last`.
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

    /// Pieces for followers that stand at `behind`, until each is level or `pieces` were sent. The log grows by so much
    /// while a piece is read, and by so much more in a rest. How many pieces it took.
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
    fn who_is_fed_comes_nearer_though_the_log_grows() {
        // In a rest the log grows by four pieces: whoever rested after each second piece would fall back for ever.
        assert!(fed(&[50_000], 65, 5, 260, 10_000).is_some());
        assert!(fed(&[50_000, 40_000, 30_000], 65, 5, 260, 20_000).is_some());
        // Few writes: it rests each time.
        assert_eq!(fed(&[5_000], 500, 1, 10, 100), Some(10));
        assert_eq!(fed(&[50_000], 65, 65, 0, 10_000), None, "as fast as it can be read is no faster than it grows");
    }

    #[test]
    fn a_thousand_places_are_no_more_accounts_than_there_may_be() {
        let mut accounts = Accounts::default();
        for from in 0..1_000 {
            let account = accounts.take(LogIndex(from * 1_000), LogIndex(u64::MAX));
            accounts.put(account, 1);
        }
        assert_eq!(accounts.0.len(), MAX_ACCOUNTS);
    }
}

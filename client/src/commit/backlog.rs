//! Limits unfinished transactions by their cause, so that a failed participant stops only transactions that name it.
//!
//! The counts come from the journal's records, so they include those of other coordinators, whatever their version.
//! Concurrent starts may exceed each limit.

use std::collections::BTreeMap;

use tokio::sync::Mutex;

use super::{Transaction, journal::Journal};
use crate::{
    Error,
    store::{cancel_on, decode},
};

/// Limit on transactions that wait for one participant.
const MAX_WAITING: u32 = 100;
/// Limit on the other transactions that have the same participants. They cannot be counted against one participant,
/// because a record does not say which one is slow until a call has failed.
const MAX_IN_PROGRESS: u32 = 1_000;
const MAX_UNFINISHED: u32 = 10_000;
/// The records are counted again after this time, or once their number has changed by [`MAX_DRIFT`].
const MAX_AGE_MS: u64 = 1_000;
const MAX_DRIFT: u64 = 50;

/// The last count, which the clones of a coordinator share.
#[derive(Default)]
pub(super) struct Backlog(Mutex<Option<Counts>>);

#[derive(Default)]
struct Counts {
    taken_ms: u64,
    unfinished: i64,
    waiting: BTreeMap<String, u32>,
    in_progress: BTreeMap<Vec<String>, u32>,
}

impl Backlog {
    /// Fails with [`Error::Full`] if a new transaction would exceed a limit.
    pub(super) async fn admit(&self, journal: &Journal, new: &Transaction, unfinished: i64) -> Result<(), Error> {
        if unfinished < MAX_WAITING.into() {
            return Ok(());
        }
        if unfinished >= MAX_UNFINISHED.into() {
            return Err(Error::Full { most: MAX_UNFINISHED });
        }

        let store = &journal.prefix.store;
        let asked_ms = store.steady_ms();
        // One caller counts for all. If that caller is stuck, the others go ahead.
        let Some(mut last) = cancel_on(store.pause(MAX_AGE_MS), self.0.lock()).await else { return Ok(()) };
        let counts = match last.take() {
            Some(counts) if counts.is_current(asked_ms, unfinished) => counts,
            _ => Counts::read(journal).await?,
        };
        last.insert(counts).admit(new)
    }
}

impl Counts {
    async fn read(journal: &Journal) -> Result<Self, Error> {
        let mut counts = Self::default();
        for (record, _) in journal.list(false).await? {
            counts.unfinished += 1;
            // A damaged record must not stop other transactions. Recovery reports it.
            let Ok(transaction) = decode::<Transaction>(&record) else { continue };
            if transaction.waiting.is_empty() {
                *counts.in_progress.entry(transaction.participants).or_default() += 1;
            }
            for participant in transaction.waiting.into_keys() {
                *counts.waiting.entry(participant).or_default() += 1;
            }
        }
        counts.taken_ms = journal.prefix.store.steady_ms();

        for (participant, waiting) in counts.waiting.iter().filter(|(_, waiting)| **waiting >= MAX_WAITING) {
            tracing::warn!(%participant, waiting, "too many transactions wait for a participant; refusing new ones");
        }
        Ok(counts)
    }

    fn is_current(&self, asked_ms: u64, unfinished: i64) -> bool {
        let is_recent = asked_ms < self.taken_ms + MAX_AGE_MS && unfinished.abs_diff(self.unfinished) < MAX_DRIFT;
        is_recent || asked_ms < self.taken_ms
    }

    fn admit(&self, new: &Transaction) -> Result<(), Error> {
        let is_behind = |name: &String| self.waiting.get(name).is_some_and(|&count| count >= MAX_WAITING);
        if new.participants.iter().any(is_behind) {
            return Err(Error::Full { most: MAX_WAITING });
        }
        if self.in_progress.get(&new.participants).is_some_and(|&count| count >= MAX_IN_PROGRESS) {
            return Err(Error::Full { most: MAX_IN_PROGRESS });
        }
        Ok(())
    }
}

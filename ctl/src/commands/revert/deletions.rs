//! Finds the keys that other clients created and deleted again after the revert began.
//!
//! A transaction can require that a key is missing, but not that it has been missing all along. Only a watch shows that.
//! If that part of the history is compacted, the revert restores such a key: stopping would lose all the others.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use conclave_client::{Changes, Client, Error, EventType, Watcher};
use tokio::time::{Instant, timeout};

use super::Job;
use crate::{
    client::Fault,
    commands::history::replay,
    failure::{Failure, code},
    print::warn,
};

/// A watcher that lags gets no answer to a request for progress, so the request is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
const MAX_REMEMBERED_BYTES: usize = 64 << 20;
/// The estimated memory of a remembered key, apart from its name.
const ENTRY_BYTES: usize = 64;

pub(super) struct Deletions<'a> {
    job: &'a Job,
    client: Client,
    watcher: Watcher,
    timeout: Duration,
    /// All deletions up to this revision are known.
    known_until: i64,
    /// The revert has finished the keys before this one.
    first_needed: Bytes,
    keys: BTreeSet<Bytes>,
    bytes: usize,
    has_found_any: bool,
}

async fn watch_after(job: &Job, client: &Client, revision: i64) -> Result<Watcher, Error> {
    let watcher = || client.watch(job.scope.keys(), revision + 1).only(EventType::Delete).with_previous();
    match watcher().start().await {
        // Its first read fails in the same way.
        Err(Error::Compacted) => Ok(watcher()),
        started => started,
    }
}

impl<'a> Deletions<'a> {
    pub(super) async fn connect(job: &'a Job) -> Result<Self, Fault> {
        // Unread events must not hold up the transactions, so the watch has a connection of its own.
        let client = job.client.config.connect().await?;
        Ok(Self {
            job,
            watcher: watch_after(job, &client, job.began).await?,
            client,
            timeout: job.client.config.command_timeout,
            known_until: job.began,
            first_needed: Bytes::new(),
            keys: BTreeSet::new(),
            bytes: 0,
            has_found_any: false,
        })
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
    }

    /// Includes the keys that are forgotten or were never needed.
    pub(super) fn has_found_any(&self) -> bool {
        self.has_found_any
    }

    pub(super) fn forget_before(&mut self, key: &Bytes) {
        while let Some(first) = self.keys.first().filter(|first| *first < key) {
            self.bytes -= first.len() + ENTRY_BYTES;
            self.keys.pop_first();
        }
        self.first_needed = key.clone();
    }

    /// Notes a revision of the revert itself. While no other client writes, this saves all waiting for the watch.
    pub(super) fn skip_own(&mut self, revision: i64) {
        if revision == self.known_until + 1 {
            self.known_until = revision;
        }
    }

    /// Waits until all deletions up to `revision` are known.
    pub(super) async fn catch_up(&mut self, revision: i64) -> Result<(), Failure> {
        let mut last_advance = Instant::now();
        let mut reached = 0;
        let mut wait_limit = PROGRESS_INTERVAL;
        if self.known_until < revision {
            self.watcher.request_progress();
        }
        while self.known_until < revision {
            if last_advance.elapsed() > self.timeout {
                return Err(Fault::from(Error::Deadline).into());
            }
            let Ok(changes) = timeout(wait_limit, self.watcher.next()).await else {
                // The watcher may be reconnecting, which needs more time.
                wait_limit = (wait_limit * 2).min(self.timeout / 2);
                self.watcher.request_progress();
                continue;
            };
            let changes = match changes {
                Err(Error::Compacted) => {
                    Box::pin(self.skip_compacted()).await?;
                    continue;
                }
                changes => changes.map_err(Fault::from)?,
            };
            if changes.revision > reached {
                reached = changes.revision;
                last_advance = Instant::now();
                wait_limit = PROGRESS_INTERVAL;
            }
            self.remember(changes)?;
        }
        Ok(())
    }

    /// Watches again, from the oldest revision that is needed and still there.
    async fn skip_compacted(&mut self) -> Result<(), Fault> {
        // Revision 1 is the empty store, so this only learns where the history begins.
        let oldest = replay(&mut self.job.client.clone(), self.job.scope.range(), 1..=1, |_, _| {}).await?;
        if let Some(last_lost) = oldest.map(|oldest| oldest - 1).filter(|last_lost| *last_lost > self.known_until) {
            warn(format_args!(
                "revisions {} to {last_lost} are compacted; a key that was created and deleted in them may return",
                self.known_until + 1
            ));
            self.known_until = last_lost;
        }
        self.watcher = watch_after(self.job, &self.client, self.known_until).await?;
        Ok(())
    }

    fn remember(&mut self, changes: Changes) -> Result<(), Failure> {
        for event in changes.events {
            // The comparison of revisions covers a key that existed at the beginning.
            let is_new = event.prev_kv.is_none_or(|deleted| deleted.create_revision > self.job.began);
            self.has_found_any |= is_new;
            let key = event.kv.unwrap_or_default().key;
            if is_new && key >= self.first_needed && self.keys.insert(Bytes::copy_from_slice(&key)) {
                self.bytes += key.len() + ENTRY_BYTES;
            }
        }
        self.known_until = self.known_until.max(changes.revision);

        if self.bytes > MAX_REMEMBERED_BYTES {
            let text = format!("too many keys were created and deleted after revision {}", self.job.began);
            return Err(Failure::new(code::ERROR, text).hint("Revert longer prefixes, one at a time."));
        }
        Ok(())
    }
}

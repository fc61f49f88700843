//! A counter whose concurrent additions never conflict.
//!
//! A key's version counts its writes. The counter has one key per power of two, so adding 5 writes the keys for 1 and
//! 4, and the total is the weighted sum of versions. Additions do not depend on the previous total.
//!
//! *Invariants*
//!
//! - An addition is applied once, and returns the total at its own revision.
//! - An addition applies only if the *fence* key has not been written since the client last read it. If a response is
//!   lost on a server without deduplication (etcd), the client writes the fence, so that the addition can no longer
//!   apply. It then searches the history before that write for the addition.

mod tally;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::etcdserverpb::TxnRequest;
use tokio::time::Instant;

use crate::{Client, Error, Keys, Listing, locked, store::Layout, txn};

/// Maximum age of the last read before an addition. Keeps the history needed for recovery recent enough to exist.
const MAX_READ_AGE: Duration = Duration::from_secs(60);

/// A counter that supports concurrent additions.
///
/// *Guarantees.* Each addition is applied once and returns the exact total after it. If all clients add 1, they get 1,
/// 2, 3 and so on.
///
/// *Costs.* One write regardless of contention, plus a read if the counter was idle for a minute. The write has one key
/// per set bit in the amount.
///
/// *Failures.* A lost response is recovered from the history, with another write, a watch and a read.
/// [`Error::Unknown`] occurs only if history was compacted or restored within that minute, and [`Error::Deadline`] if
/// no member responds; the addition may or may not have been applied. Backups preserve counters, but tools that copy
/// keys without their versions do not.
#[derive(Clone, Debug)]
pub struct Counter {
    client: Client,
    name: String,
    seen: Arc<Mutex<Option<ObservedState>>>,
}

/// The last observed state.
#[derive(Clone, Copy, Debug)]
struct ObservedState {
    /// When the fence key was last written, or 0 if it never was.
    fence_revision: i64,
    /// The store's revision.
    revision: i64,
    at: Instant,
}

impl Client {
    /// Returns a counter that owns the keys under `name/`. Delete them to reset it to 0.
    #[must_use]
    pub fn counter(&self, name: impl Into<String>) -> Counter {
        Counter { client: self.clone(), name: name.into(), seen: Arc::default() }
    }
}

impl Counter {
    /// Adds `amount`, which may be negative, and returns the new total.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the history needed to find the outcome was compacted, or any request error.
    pub async fn add(&self, amount: i64) -> Result<i64, Error> {
        let added = if amount == 0 { self.get().await } else { self.write(amount).await };
        added.map_err(|error| match error {
            Error::Compacted => {
                Error::Unknown("the history was compacted before the write could be confirmed".to_owned())
            }
            error => error,
        })
    }

    async fn write(&self, amount: i64) -> Result<i64, Error> {
        // Reject a new counter whose keys would overlap those of another recipe, such as a queue.
        self.client.check_recipe_name(&self.name, Layout::Prefix(&["plus/", "minus/"])).await?;
        let until = Instant::now() + self.client.options().deadline;
        // The value of every key that this addition writes, by which it can be found in the history.
        let marker = Bytes::from(format!("{:016x}", rand::random::<u64>()));
        while Instant::now() < until {
            let seen = self.observed().await?;
            let request = TxnRequest {
                compare: vec![txn::written_at(tally::fence(&self.name), seen.fence_revision)],
                success: tally::addition(&self.name, amount, &marker),
                failure: tally::reads(&self.name, 0),
            };
            match self.client.txn(request).await {
                Ok(response) => {
                    let added = response.succeeded;
                    let revision = response.header.unwrap_or_default().revision;
                    let kvs = txn::found(response);
                    // The response to a deduplicated request omits the read results.
                    if added && !kvs.iter().any(|kv| kv.value == marker) {
                        return self.total_at(revision).await;
                    }
                    let total = self.record(Listing { kvs, revision });
                    if added {
                        return Ok(total);
                    }
                    // Another client has written the fence. Try again with the state that was just recorded.
                }
                Err(Error::Unknown(_)) => {
                    if let Some(revision) = self.find_addition(&marker, seen.revision).await? {
                        return self.total_at(revision).await;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Err(Error::Deadline)
    }

    /// Returns the current total, in one read.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn get(&self) -> Result<i64, Error> {
        Ok(self.record(self.read_at(0).await?))
    }

    /// Reads the counter's keys at `revision`, or at the latest if that is 0.
    async fn read_at(&self, revision: i64) -> Result<Listing, Error> {
        let success = tally::reads(&self.name, revision);
        let response = self.client.txn_with_retry(TxnRequest { success, ..Default::default() }).await?;
        let revision = response.header.unwrap_or_default().revision;
        Ok(Listing { kvs: txn::found(response), revision })
    }

    /// Returns the last observed state, after reading it again if it is too old.
    async fn observed(&self) -> Result<ObservedState, Error> {
        let seen = *locked(&self.seen);
        match seen.filter(|seen| seen.at.elapsed() < MAX_READ_AGE) {
            Some(seen) => Ok(seen),
            None => {
                self.get().await?;
                Ok((*locked(&self.seen)).expect("`get` has recorded the state"))
            }
        }
    }

    /// Records the observed state and returns its total.
    fn record(&self, listing: Listing) -> i64 {
        let (total, fence_revision) = tally::total(&self.name, &listing.kvs);
        // A lower revision may come from a restored cluster. If it is only a late response, it costs at most a retry.
        *locked(&self.seen) = Some(ObservedState { fence_revision, revision: listing.revision, at: Instant::now() });
        total
    }

    async fn total_at(&self, revision: i64) -> Result<i64, Error> {
        let (total, _) = tally::total(&self.name, &self.read_at(revision).await?.kvs);
        Ok(total)
    }

    /// Returns the revision of an addition sent after `since`, or `None` if it was not and never will be applied.
    /// Writes the fence to make sure of that.
    async fn find_addition(&self, marker: &Bytes, since: i64) -> Result<Option<i64>, Error> {
        let success = vec![txn::put(tally::fence(&self.name), "")];
        let response = self.client.txn_with_retry(TxnRequest { success, ..Default::default() }).await?;
        let fence_revision = response.header.unwrap_or_default().revision;
        if fence_revision <= since {
            // The cluster was restored, and no longer has the history that began there.
            return Err(Error::Compacted);
        }

        // The addition can no longer apply, so it is either in the history before the fence or nowhere.
        let mut history = self.client.watch(Keys::prefix(format!("{}/", self.name)), since + 1);
        loop {
            let changes = history.next().await?;
            let mut kvs = changes.events.iter().filter_map(|event| event.kv.as_ref());
            if let Some(addition) = kvs.find(|kv| kv.value == *marker) {
                return Ok(Some(addition.mod_revision));
            }
            if changes.revision >= fence_revision {
                // Refresh the fence revision.
                self.get().await?;
                return Ok(None);
            }
        }
    }
}

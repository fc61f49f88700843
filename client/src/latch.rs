//! A single-use countdown latch.

use conclave_proto::etcdserverpb::TxnRequest;

use crate::{Cache, CacheOptions, Client, Error, Keys, Listing, txn};

/// A latch that opens, and stays open, once all parts of a task are done.
///
/// *Guarantees.* Each part counts once, so it is safe to report it again after a crash. Counts outlive the reporting
/// process.
///
/// *Costs.* One write per part. Each waiter uses one read and one watch, with one event per part.
///
/// *Failures.* Requests with lost responses are retried without double counting. A wait survives reconnects, failover
/// and compaction. Deleting a part's key marks it as not done.
#[derive(Clone, Debug)]
pub struct Latch {
    client: Client,
    name: String,
    parts: usize,
}

impl Client {
    /// Returns a latch that stores one key under `name/` per finished part. All users must pass the same `parts`.
    /// Delete the keys to reuse the name.
    #[must_use]
    pub fn latch(&self, name: impl Into<String>, parts: usize) -> Latch {
        Latch { client: self.clone(), name: name.into(), parts }
    }
}

impl Latch {
    /// Marks a part as done and returns how many remain.
    ///
    /// # Errors
    /// Fails if the request fails. Retrying is safe.
    pub async fn count_down(&self, part: &str) -> Result<usize, Error> {
        let success = vec![txn::put(format!("{}/{part}", self.name), ""), txn::count(self.keys())];
        let answer = self.client.txn_again(TxnRequest { success, ..Default::default() }).await?;
        Ok(self.parts.saturating_sub(txn::counted(&answer)))
    }

    /// Waits until all parts are done, with no timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] without read permission, or any error from the initial read.
    pub async fn wait(&self) -> Result<(), Error> {
        let done = Cache::fill(&self.client, self.keys(), CacheOptions::default()).await?;
        done.until(|done: &Listing| (done.kvs.len() >= self.parts).then_some(())).await
    }

    fn keys(&self) -> Keys {
        Keys::prefix(format!("{}/", self.name))
    }
}

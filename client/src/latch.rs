//! A single-use countdown latch.

use conclave_proto::etcdserverpb::TxnRequest;

use crate::{Cache, CacheOptions, Client, Error, Get, KeyValue, Keys, Listing, store::Layout, txn};

/// A part's value is this prefix and its name, which distinguishes part `b/c` of latch `a` from part `c` of latch `a/b`.
const PART: &str = "latch-part:";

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
    /// Marks a part as done and returns how many remain. The parts of a nested latch, such as `a/b` within `a`, can
    /// make the number too low, but 0 always means that all parts are done.
    ///
    /// # Errors
    /// Fails if the request fails. Retrying is safe.
    pub async fn count_down(&self, part: &str) -> Result<usize, Error> {
        // `Layout::Key` checks only that the name does not collide with a recipe above it, such as a queue `a` for the
        // latch `a/job`. Finding recipes below the name takes a scan of all parts, so only `wait` does that.
        self.client.check_recipe_name(&self.name, Layout::Key).await?;
        let success = vec![txn::put(format!("{}/{part}", self.name), format!("{PART}{part}")), txn::count(self.keys())];
        let response = self.client.txn_with_retry(TxnRequest { success, ..Default::default() }).await?;
        match self.parts.saturating_sub(txn::counted(&response)) {
            0 => {
                // The count may be too high, because it includes the parts of nested latches. Before reporting 0, read
                // the keys and count exactly. The read is at the revision of this write: at a later one, two parts that
                // finish together could both report 0.
                let all = Get::range(self.keys()).at_revision(response.header.unwrap_or_default().revision);
                match self.client.range(all.into()).await {
                    Err(Error::Compacted) => Ok(self.remaining(&self.client.list(&self.keys()).await?.kvs)),
                    all => Ok(self.remaining(&all?.kvs)),
                }
            }
            remaining => Ok(remaining),
        }
    }

    /// Waits until all parts are done, with no timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] without read permission, or any error from the initial read.
    pub async fn wait(&self) -> Result<(), Error> {
        self.client.check_recipe_name(&self.name, Layout::Prefix(&[])).await?;
        let done = Cache::fill(&self.client, self.keys(), CacheOptions::default()).await?;
        done.until(|done: &Listing| (self.remaining(&done.kvs) == 0).then_some(())).await
    }

    /// Returns how many parts are not done. A key belongs to a nested latch if the part that its value names is not the
    /// whole rest of the key after `NAME/`. A value without [`PART`] counts, because other tools write none, and a
    /// part that was stored by an early build has none.
    fn remaining(&self, kvs: &[KeyValue]) -> usize {
        let is_own = |kv: &&KeyValue| {
            kv.value.strip_prefix(PART.as_bytes()).is_none_or(|part| kv.key.get(self.name.len() + 1..) == Some(part))
        };
        self.parts.saturating_sub(kvs.iter().filter(is_own).count())
    }

    fn keys(&self) -> Keys {
        Keys::prefix(format!("{}/", self.name))
    }
}

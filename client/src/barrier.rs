//! A barrier that blocks clients until it is opened.

use conclave_proto::etcdserverpb::TxnRequest;

use crate::{Cache, CacheOptions, Client, Error, Keys, txn};

/// A barrier that starts closed and blocks waiters until a client opens it.
///
/// *Guarantees.* Waiters proceed once it has been opened, never before. It stays open even if the process that opened
/// it exits.
///
/// *Costs.* One write to open or close. Each waiter uses one read and one watch.
///
/// *Failures.* A wait survives reconnects, failover and compaction. A disconnected waiter may miss a brief opening. A
/// retry after a lost response may reopen a barrier that another client closed concurrently.
#[derive(Clone, Debug)]
pub struct Barrier {
    client: Client,
    key: String,
}

impl Client {
    /// Returns a barrier that is open while the key `name` exists.
    #[must_use]
    pub fn barrier(&self, name: impl Into<String>) -> Barrier {
        Barrier { client: self.clone(), key: name.into() }
    }
}

impl Barrier {
    /// Opens the barrier for current and future waiters.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn open(&self) -> Result<(), Error> {
        let success = vec![txn::put(self.key.clone(), "")];
        self.client.txn_again(TxnRequest { success, ..Default::default() }).await.map(drop)
    }

    /// Closes the barrier for future waiters.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn close(&self) -> Result<(), Error> {
        let success = vec![txn::delete(Keys::one(self.key.clone()))];
        self.client.txn_again(TxnRequest { success, ..Default::default() }).await.map(drop)
    }

    /// Waits until the barrier is open, with no timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] without read permission, or any error from the initial read.
    pub async fn wait(&self) -> Result<(), Error> {
        let gate = Cache::fill(&self.client, Keys::one(self.key.clone()), CacheOptions::default()).await?;
        gate.until(|gate| (!gate.kvs.is_empty()).then_some(())).await
    }
}

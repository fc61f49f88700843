//! A barrier that blocks clients until it is opened.

use conclave_proto::etcdserverpb::TxnRequest;

use crate::{Cache, CacheOptions, Client, Error, Keys, RequestOp, call::Repeat, store::Layout, txn};

/// A barrier that starts closed and blocks waiters until a client opens it.
///
/// *Guarantees.* Waiters proceed once it has been opened, never before. It stays open even if the process that opened
/// it exits.
///
/// *Costs.* One write to open or close. Each waiter uses one read and one watch.
///
/// *Failures.* A wait survives reconnects, failover and compaction. A disconnected waiter may miss a brief opening. On
/// etcd, a retry after a lost response may reopen a barrier that another client closed concurrently.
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
        self.write(txn::put(self.key.clone(), "")).await
    }

    /// Closes the barrier for future waiters.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn close(&self) -> Result<(), Error> {
        self.write(txn::delete(Keys::one(self.key.clone()))).await
    }

    async fn write(&self, change: RequestOp) -> Result<(), Error> {
        self.client.check_recipe_name(&self.key, Layout::Key).await?;
        let request = TxnRequest { success: vec![change], ..Default::default() };
        self.client.call("/etcdserverpb.KV/Txn", Repeat::YesWithKey, request).await
    }

    /// Waits until the barrier is open, with no timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] without read permission, or any error from the initial read.
    pub async fn wait(&self) -> Result<(), Error> {
        self.client.check_recipe_name(&self.key, Layout::Key).await?;
        let gate = Cache::fill(&self.client, Keys::one(self.key.clone()), CacheOptions::default()).await?;
        gate.until(|gate| (!gate.kvs.is_empty()).then_some(())).await
    }
}

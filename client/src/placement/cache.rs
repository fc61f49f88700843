//! A cache partitioned across processes, for data too large for one.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
};

use bytes::Bytes;

use super::{Placement, Ring, slot_of};
use crate::{Cache, CacheOptions, Client, Error, Keys, locked};

/// One node's partition of a map stored at `PREFIX/SLOT/KEY`. Clones share it.
///
/// Keys in the node's slots are read from memory, with the staleness of a [`Cache`]. Other keys are read from the
/// store, so a misrouted read is slower but correct. Each cached slot uses one watch.
#[derive(Clone)]
pub struct PartitionedCache {
    client: Client,
    ring: Ring,
    prefix: String,
    slots: Arc<Mutex<BTreeMap<u32, Cache>>>,
}

debug_fields!(PartitionedCache { ring: ring, prefix: prefix });

impl PartitionedCache {
    /// Creates a cache, which stays empty until [`serve`](Self::serve) runs.
    #[must_use]
    pub fn new(client: &Client, ring: &Ring, prefix: impl Into<String>) -> Self {
        Self { client: client.clone(), ring: ring.clone(), prefix: prefix.into(), slots: Arc::default() }
    }

    /// Caches the slots that the ring assigns to `node`, applying `options` to each. An incoming slot is loaded before
    /// it is marked as moved, so it is never cold.
    ///
    /// # Errors
    /// [`Error::TooLarge`], or any request error. Calling again is safe.
    pub async fn serve(&self, node: &str, options: CacheOptions) -> Result<Infallible, Error> {
        let mut placement = Placement::default();
        loop {
            placement = self.ring.changed(&placement).await?;
            let incoming: Vec<_> = placement.moves().into_iter().filter(|pending| pending.to == node).collect();
            let assigned = (0..self.ring.slots()).filter(|slot| placement.node(*slot) == Some(node));
            let wanted: Vec<_> = assigned.chain(incoming.iter().map(|pending| pending.slot)).collect();

            locked(&self.slots).retain(|slot, _| wanted.contains(slot));
            for slot in wanted {
                if self.local_cache(slot).is_none() {
                    let cache = Cache::fill(&self.client, Keys::prefix(self.slot_prefix(slot)), options).await?;
                    locked(&self.slots).insert(slot, cache);
                }
            }

            if !incoming.is_empty() {
                match self.ring.moved(&incoming).await {
                    // A conflict means that there is a newer plan, which the next iteration reads.
                    Ok(()) | Err(Error::Conflict) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }

    /// Returns whether `key` would be read from memory.
    #[must_use]
    pub fn is_local(&self, key: &[u8]) -> bool {
        let (_, cache) = self.locate(key);
        cache.is_some()
    }

    /// Reads a key from memory if it is local, and from the store otherwise.
    ///
    /// # Errors
    /// Fails if a request to the store fails.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let found = match self.locate(key) {
            (key, Some(cache)) => cache.get(&key),
            (key, None) => self.client.get(key).await?,
        };
        Ok(found.map(|kv| kv.value))
    }

    /// Writes a key, or deletes it if `value` is `None`. For a local key, waits until the cache has the change.
    ///
    /// # Errors
    /// Same as [`Client::put`].
    pub async fn set(&self, key: &[u8], value: Option<Bytes>) -> Result<(), Error> {
        let (stored_key, _) = self.locate(key);
        let success = vec![crate::txn::set(stored_key, value)];
        let response =
            self.client.txn(conclave_proto::etcdserverpb::TxnRequest { success, ..Default::default() }).await?;

        // The slot may have moved during the write.
        let (_, cache) = self.locate(key);
        match cache {
            Some(cache) => cache.wait_for_revision(response.header.unwrap_or_default().revision).await,
            None => Ok(()),
        }
    }

    /// Returns the key as it is stored, and its slot's cache if the slot is local.
    fn locate(&self, key: &[u8]) -> (Bytes, Option<Cache>) {
        let slot = slot_of(key, self.ring.slots());
        ([self.slot_prefix(slot).as_bytes(), key].concat().into(), self.local_cache(slot))
    }

    fn slot_prefix(&self, slot: u32) -> String {
        format!("{}/{slot:04}/", self.prefix)
    }

    fn local_cache(&self, slot: u32) -> Option<Cache> {
        locked(&self.slots).get(&slot).filter(|cache| cache.is_updating()).cloned()
    }
}

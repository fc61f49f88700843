//! Idempotency keys: `key/KEY` holds the outcome, and `forget/TIME/KEY` the expiry. Writers delete expired keys as fast
//! as they add new ones, which bounds the total to one retention period.

use bytes::Bytes;
use conclave_proto::etcdserverpb::{Compare, RangeResponse, RequestOp};

use super::{KeyPrefix, MAX_BATCH};
use crate::{Error, Keys, txn};

/// The idempotency keys of one recipe.
pub(crate) struct IdempotencyKeys<'a>(pub(crate) &'a KeyPrefix);

impl IdempotencyKeys<'_> {
    fn key(&self, key: &str) -> Bytes {
        self.0.key(format_args!("key/{key}"))
    }

    pub(crate) fn read(&self, key: &str) -> RequestOp {
        txn::read(Keys::one(self.key(key)))
    }

    /// Returns the condition that `key` has no recorded outcome.
    pub(crate) fn is_new(&self, key: &str) -> Compare {
        txn::written_at(self.key(key), 0)
    }

    /// Returns the writes that record the outcome and its expiry.
    pub(crate) fn add(&self, key: &str, outcome: Bytes, for_ms: u64) -> [RequestOp; 2] {
        let until_ms = self.0.store.wall_ms() + for_ms;
        [txn::put(self.key(key), outcome), txn::put(self.0.key(format_args!("forget/{until_ms:016}/{key}")), "")]
    }

    /// Returns the read whose response [`Self::delete_expired`] takes.
    pub(crate) fn read_expired(&self) -> RequestOp {
        txn::first(self.0.between("forget/", format_args!("forget/{:016}", self.0.store.wall_ms())), MAX_BATCH)
    }

    pub(crate) async fn delete_expired(&self, expired: &RangeResponse) -> Result<(), Error> {
        if expired.kvs.is_empty() {
            return Ok(());
        }
        let deletions = expired.kvs.iter().map(|kv| {
            // Delete `forget/TIME/KEY` and `key/KEY` together. If another writer has already done so, the key may be in
            // use again, so nothing is deleted.
            let (_time, name) = self.0.suffix(kv).split_once('/').unwrap_or_default();
            let key = self.key(name);
            txn::replace_if_unchanged(kv, vec![txn::delete(Keys::one(key))])
        });
        self.0.write_each(deletions.collect()).await.map(drop)
    }
}

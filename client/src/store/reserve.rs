//! Keeps space under a prefix quota for the writes that work off a queue or topic.
//!
//! A claim needs a new key before its job frees any, and a quota does not subtract a transaction's deletes. Producers
//! that filled the quota would thus stop the workers for good. So the keys under `NAME/reserve/` occupy that space.
//!
//! *Invariant:* new work is added only together with a complete reserve. Only other writes delete the reserve, so
//! producers cannot take the space that this frees.

use conclave_proto::etcdserverpb::{Compare, RangeResponse, RequestOp, TxnRequest, TxnResponse};

use super::KeyPrefix;
use crate::{Error, status::is_prefix_quota_error, txn};

/// Stands for all keys of the reserve, which are written and deleted together.
const FIRST_KEY: &str = "reserve/00";
/// A transaction has space for this many beside a full batch.
const MAX_KEYS: u32 = 60;
/// Two of these are more than a claim, or the ownership of a partition, stores.
const PADDING: &[u8] = &[b' '; 128];

pub(crate) fn is_prefix_full(error: &Error) -> bool {
    matches!(error, Error::Refused { text, .. } if is_prefix_quota_error(text))
}

impl KeyPrefix {
    /// Lets the writes of this recipe and of its parts use its reserve.
    pub(crate) fn with_reserve(self) -> Self {
        Self { reserve: Some(self.between(FIRST_KEY, format_args!("reserve/{MAX_KEYS}"))), ..self }
    }

    /// Returns the read whose response [`Self::add_work`] takes.
    pub(crate) fn read_reserve(&self) -> RequestOp {
        txn::count(self.one(FIRST_KEY))
    }

    /// Like [`Self::write`], but leaves space for `reserved_keys`.
    pub(crate) async fn add_work(
        &self,
        reserve: &RangeResponse,
        reserved_keys: u32,
        mut conditions: Vec<Compare>,
        mut writes: Vec<RequestOp>,
    ) -> Result<Option<i64>, Error> {
        if reserve.count > 0 {
            conditions.push(txn::exists(self.one(FIRST_KEY)));
        } else {
            let put = |number| txn::put(self.key(format_args!("reserve/{number:02}")), PADDING);
            writes.extend((0..reserved_keys.min(MAX_KEYS)).map(put));
        }
        self.without_reserve().write(conditions, writes).await
    }

    /// For writes that must not use up the reserve.
    pub(crate) fn without_reserve(&self) -> Self {
        Self { reserve: None, ..self.clone() }
    }

    /// Sends a write. If a prefix quota refuses it, deletes the reserve and tries once more.
    pub(crate) async fn send(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        let Some(reserve) = &self.reserve else { return self.store.write(request).await };
        match self.store.write(request.clone()).await {
            Err(error) if is_prefix_full(&error) => {}
            outcome => return outcome,
        }

        self.store.write(TxnRequest { success: vec![txn::delete(reserve.clone())], ..Default::default() }).await?;
        self.store.write(request).await
    }
}

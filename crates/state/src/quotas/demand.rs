//! Computes how much a request would add under each prefix, before it is written.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_storage::engine::Read;

use super::{Prefixes, Quota, table};
use crate::{error::Error, mvcc};

/// The sum of one request's puts. Its deletes are not subtracted; the client can send them in an earlier request.
#[derive(Debug, Default)]
pub struct Demand<'k>(BTreeMap<&'k [u8], Added>);

#[derive(Clone, Copy, Debug, Default)]
struct Added {
    keys: i64,
    bytes: i64,
}

impl<'k> Demand<'k> {
    pub fn put(&mut self, read: &impl Read, prefixes: &Prefixes, key: &'k [u8], value: &Bytes) {
        // The key is read at most once, and only if a quota covers it.
        let mut lookup = None;
        for prefix in prefixes.of(key) {
            let old_value_len = *lookup.get_or_insert_with(|| mvcc::get(read, key).map(|kv| kv.value.len()));
            let added = self.0.entry(prefix).or_default();
            if let Some(old_len) = old_value_len {
                added.bytes += signed(value.len()) - signed(old_len);
            } else {
                added.keys += 1;
                added.bytes += signed(key.len() + value.len());
            }
        }
    }

    /// # Errors
    /// Returns `PrefixFull` if the request would exceed a prefix's quota.
    pub fn check(&self, read: &impl Read) -> Result<(), Error> {
        for (prefix, added) in &self.0 {
            let Quota { limits, used, counted_to } =
                table::get(read, prefix).expect("a prefix is listed with its quota");
            // A quota takes effect once the existing keys are counted.
            if counted_to.is_some() {
                continue;
            }
            if !fits(used.keys, added.keys, limits.keys) || !fits(used.bytes, added.bytes, limits.bytes) {
                return Err(Error::PrefixFull);
            }
        }
        Ok(())
    }
}

/// A limit of 0 means none. A request that adds nothing fits even above the limit.
fn fits(used: u64, added: i64, limit: u64) -> bool {
    limit == 0 || added <= 0 || used.saturating_add(added.unsigned_abs()) <= limit
}

fn signed(bytes: usize) -> i64 {
    i64::try_from(bytes).expect("a request is smaller than memory")
}

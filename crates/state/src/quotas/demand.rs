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
        let mut before = None;
        for prefix in prefixes.of(key) {
            let before = before.get_or_insert_with(|| mvcc::get(read, key).map(|kv| kv.value.len()));
            let added = self.0.entry(prefix).or_default();
            added.keys += i64::from(before.is_none());
            added.bytes += signed(value.len()) - before.map_or(-signed(key.len()), signed);
        }
    }

    /// # Errors
    /// Returns `PrefixFull` if the request would exceed a prefix's quota.
    pub fn check(&self, read: &impl Read) -> Result<(), Error> {
        let fits = |(prefix, added): (&&[u8], &Added)| {
            let Quota { limits, used, counted_to } =
                table::get(read, prefix).expect("a prefix is listed with its quota");
            let fits = |used: u64, added: i64, max: u64| {
                max == 0 || added <= 0 || used.saturating_add(added.unsigned_abs()) <= max
            };
            counted_to.is_some()
                || fits(used.keys, added.keys, limits.keys) && fits(used.bytes, added.bytes, limits.bytes)
        };
        if self.0.iter().all(fits) { Ok(()) } else { Err(Error::PrefixFull) }
    }
}

fn signed(bytes: usize) -> i64 {
    i64::try_from(bytes).expect("a request is smaller than memory")
}

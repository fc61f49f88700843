//! The replicated quota table.
//!
//! A quota limits the keys under a prefix. The keys that exist when it is created are added to its usage in batches, by
//! [`count`]. Until that *counting* is complete, `counted_to` is the key at which the next batch starts.
//!
//! A version 1 value has five varints: maximum keys, bytes and writes per second, then used keys and bytes. The next
//! byte is 1 if counting is incomplete, followed by the key to resume from.

use bytes::{BufMut, Bytes, BytesMut};
use conclave_storage::engine::{self, Batch, Family, Key, Read};
use prost::encoding::{decode_varint, encode_varint};

use super::{Limits, Quota, Used};
use crate::{error::Error, mvcc};

/// Maximum number of quotas, more than would be configured by hand. Every write looks up its prefixes in memory.
pub const MAX_QUOTAS: usize = 1_000;
/// Keys counted per command, which takes a few milliseconds.
const BATCH_KEYS: usize = 10_000;

/// First byte of every value.
const VERSION: u8 = 1;

#[must_use]
pub fn get(read: &impl Read, prefix: &[u8]) -> Option<Quota> {
    read.get(&Key::Quota(prefix)).map(|value| read_quota(&value))
}

/// Returns all quotas, sorted by prefix.
#[must_use]
pub fn all(read: &impl Read) -> Vec<(Bytes, Quota)> {
    let mut found = Vec::new();
    let mut cursor = read.scan(Family::Meta, Key::QUOTAS, None);
    while cursor.valid()
        && let Some(prefix) = cursor.key().strip_prefix(Key::QUOTAS)
    {
        found.push((Bytes::copy_from_slice(prefix), read_quota(cursor.value())));
        cursor.next();
    }
    found
}

/// Sets a prefix's limits and keeps its recorded usage.
///
/// # Errors
/// Returns `TooManyQuotas` if the table is full.
pub fn set(batch: &mut Batch, prefix: &Bytes, limits: Limits) -> Result<(), Error> {
    let quota = match get(batch, prefix) {
        Some(quota) => Quota { limits, ..quota },
        None if all(batch).len() >= MAX_QUOTAS => return Err(Error::TooManyQuotas),
        None => Quota { limits, used: Used::default(), counted_to: Some(prefix.clone()) },
    };
    put(batch, prefix, &quota);
    Ok(())
}

pub fn remove(batch: &mut Batch, prefix: &[u8]) {
    batch.delete(&Key::Quota(prefix));
}

/// Counts the next batch of keys that predate the quota.
pub fn count(batch: &mut Batch, prefix: &[u8]) {
    let Some(mut quota) = get(batch, prefix) else { return };
    let Some(from) = quota.counted_to.take() else { return };
    let chunk = mvcc::measure(batch, prefix, &from, BATCH_KEYS);
    quota.used.keys += chunk.keys;
    quota.used.bytes += chunk.bytes;
    quota.counted_to = chunk.next;
    put(batch, prefix, &quota);
}

pub(super) fn put(batch: &mut Batch, prefix: &[u8], quota: &Quota) {
    batch.put(&Key::Quota(prefix), encode(quota));
}

pub(super) fn encode(quota: &Quota) -> Bytes {
    let Quota { limits, used, counted_to } = quota;
    let mut out = BytesMut::with_capacity(32);
    out.put_u8(VERSION);
    for number in [limits.keys, limits.bytes, limits.writes.into(), used.keys, used.bytes] {
        encode_varint(number, &mut out);
    }
    out.put_u8(u8::from(counted_to.is_some()));
    out.extend_from_slice(counted_to.as_deref().unwrap_or_default());
    out.freeze()
}

pub(super) fn decode(value: &[u8]) -> Option<Quota> {
    let (&VERSION, mut rest) = value.split_first()? else { return None };
    let mut number = || decode_varint(&mut rest).ok();
    let limits = Limits { keys: number()?, bytes: number()?, writes: u32::try_from(number()?).ok()? };
    let used = Used { keys: number()?, bytes: number()? };
    let counted_to = match rest.split_first()? {
        (0, []) => None,
        (1, from) => Some(Bytes::copy_from_slice(from)),
        _ => return None,
    };
    Some(Quota { limits, used, counted_to })
}

fn read_quota(value: &[u8]) -> Quota {
    decode(value).unwrap_or_else(|| engine::fatal("reading the quota table", "cannot decode a value"))
}
